/**
 * Tests `up` on a data folder that cannot be used: the error says which folder it is, what is wrong and what to do.
 * The folder stays unchanged.
 */

import { cp, mkdtemp, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, afterEach, beforeAll, beforeEach, expect, test } from "vitest";
import { configFile } from "../../node/config/data-folder.ts";
import { hostPaths } from "../../node/config/host-paths.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { runSojourn, spawnSojourn } from "../node/cli/run-sojourn.ts";
import { createDomain, expectUnharmed } from "./hosts.ts";

let cluster: Cluster;
let alpha: ClusterHost;
/** A copy of alpha's folder, made while alpha's daemon was down. */
let copy: string;
let folder: string;

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha"] });
  alpha = cluster.host("alpha");
  await createDomain(alpha, "web");
  await alpha.stop();
  folder = await mkdtemp(join(tmpdir(), "sj-folder-"));
  await cp(alpha.dataDir, join(folder, "original"), {
    recursive: true,
    filter: (path) => !path.includes("/run"),
  });
  await alpha.start();
});
beforeEach(async () => {
  copy = join(folder, "copy");
  await cp(join(folder, "original"), copy, { recursive: true });
});
afterEach(() => rm(copy, { recursive: true, force: true }));
afterAll(async () => {
  await cluster?.stop();
  await rm(folder, { recursive: true, force: true });
});

async function up(dataDir: string): Promise<string> {
  const { code, stderr } = await runSojourn(["up", "--data-dir", dataDir]);
  expect(code, stderr).toBe(1);
  // The message for the user comes last, after the lines of the log.
  return stderr.slice(stderr.lastIndexOf("sojourn: "));
}

/**
 * Gives the copied folder its own ports and socket, so that nothing but the tested fault keeps the daemon from
 * starting.
 */
async function configure(changes: Record<string, unknown>): Promise<void> {
  const file = configFile(copy);
  const config = JSON.parse(await readFile(file, "utf8")) as object;
  const own = { control: { listen: "127.0.0.1:0" }, data: { listen: "127.0.0.1:0" } };
  await writeFile(file, JSON.stringify({ ...config, ...own, ...changes }));
}

test("up fails on the data folder of a running daemon, and names the folder", async () => {
  const said = await up(alpha.dataDir);
  expect(said).toContain("(DATA_FOLDER_LOCKED)");
  expect(said).toContain(hostPaths(alpha.dataDir).metadata);
  expect(said).toContain("stop that one");
  await expectUnharmed(alpha, "web");
});

test("up fails if another daemon uses the configured socket, and names the socket", async () => {
  await configure({ api: { socketPath: alpha.socketPath } });
  const said = await up(copy);
  expect(said).toContain("(CONTROL_SOCKET_IN_USE)");
  expect(said).toContain(alpha.socketPath);
  await expectUnharmed(alpha, "web");
});

test.each(["control", "data"] as const)("up fails if another program has the %s port", async (kind) => {
  const address = `127.0.0.1:${alpha.ports[kind]}`;
  await configure({ [kind]: { listen: address } });
  const { code, stderr } = await runSojourn(["up", "--data-dir", copy]);
  expect(code).toBe(1);
  expect(stderr).toContain(
    `\nsojourn: this host cannot listen on ${address}: something else listens there (LISTEN_FAILED)\n  remedy: `,
  );
  // The log must show that the daemon has tried to start only once, because another attempt would fail in the same
  // way. No stack trace may hide the message for the user.
  expect(stderr.match(/nbd server listens[^\n]*\/run\/nbd\.sock/g)).toHaveLength(1);
  expect(stderr).not.toMatch(/"error"|\n? +at /);
});

test.each([
  ["log", /\.log$/],
  ["table of contents", /^MANIFEST/],
])(
  "up fails if the %s of the LevelDB database is damaged, until `sojourn repair` has repaired it",
  async (_what, pattern) => {
    await configure({});
    const { metadata } = hostPaths(copy);
    const names = (await readdir(metadata)).filter((name) => pattern.test(name));
    expect(names.length).toBeGreaterThan(0);
    for (const name of names) {
      const bytes = await readFile(join(metadata, name));
      for (let at = 8; at < bytes.length; at += 64) bytes[at]! ^= 0xff;
      await writeFile(join(metadata, name), bytes);
    }
    // Start it twice. LevelDB drops what it cannot read, so the second start could otherwise find an empty database
    // and report no error.
    for (const _time of ["first", "second"]) {
      const said = await up(copy);
      expect(said).toContain("(DATA_FOLDER_CORRUPT)");
      expect(said).toContain(metadata);
      expect(said).toContain("sojourn repair");
    }
    const repaired = await runSojourn(["repair", "--data-dir", copy]);
    expect(repaired.code, repaired.stderr).toBe(0);
    expect(repaired.stdout).toContain("before-repair");
    const child = spawnSojourn(["up", "--data-dir", copy]);
    let log = "";
    for await (const chunk of child.stderr) {
      log += String(chunk);
      if (log.includes("daemon is up")) child.kill("SIGTERM");
    }
    expect(log).toContain("daemon is up");
    expect(log).not.toContain("CORRUPT");
  },
);
