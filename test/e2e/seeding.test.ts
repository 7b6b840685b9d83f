/** Tests `export` and `import` with real daemons, as their users type them. */

import { execFile } from "node:child_process";
import { readFileSync, rmSync, statSync, truncateSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { afterAll, beforeAll, expect, test } from "vitest";
import type { Exported, HopReport, Imported } from "../../node/contract/api.ts";
import { Cluster, type ClusterHost } from "../../testnet/harness/cluster.ts";
import { commandLine, environmentOf } from "../../testnet/harness/executable.ts";
import { killQuietly, processesOf } from "../../testnet/harness/processes.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { createDomain, expectUnharmed, refusal, sha256, sojourn, sojournJson, vbdPath } from "./hosts.ts";

const FILL_BYTES = 40 << 20;
const PASSPHRASE = "correct horse";

let cluster: Cluster;
let alpha: ClusterHost;
let beta: ClusterHost;

beforeAll(async () => {
  cluster = await Cluster.start({ names: ["alpha", "beta"] });
  [alpha, beta] = [cluster.host("alpha"), cluster.host("beta")];
});
afterAll(() => cluster?.stop());

/** Returns the JSON of the command's result, or of its error. */
function withPassphrase<T>(host: ClusterHost, input: string, ...args: string[]): Promise<T> {
  const [command = "", ...words] = commandLine([...args, "--json", "--address", host.socketPath]);
  return new Promise((resolve) => {
    const child = execFile(command, words, { env: environmentOf() }, (error, stdout, stderr) =>
      // A slow machine prints lines of progress before an error.
      resolve(JSON.parse(error === null ? stdout : stderr.trim().split("\n").at(-1)!) as T),
    );
    child.stdin!.end(input);
  });
}

test("a running domain travels in an encrypted file in parts, in spite of kills, and then migrates with few bytes", async () => {
  await createDomain(alpha, "web", { fillBytes: FILL_BYTES, vbdBytes: 256 << 20, workload: "video" });
  const file = join(cluster.folder, "web.sojourn");
  const exporting = ["export", "web", file, "--encrypt", "--part-size", "16MiB"];
  expect((await refusal(alpha, ["export", "web", file, "--quiesce"], "GUEST_AGENT")).remedy).toMatch(
    /--quiesce/,
  );
  await alpha.call("arm-fault", { point: "source-point-exporting", action: "kill:30" });
  expect(await withPassphrase(alpha, PASSPHRASE, ...exporting)).toHaveProperty("error");
  await alpha.exited();
  await alpha.start();
  const done = await withPassphrase<Exported & { keptBytes: number; files: string[] }>(
    alpha,
    `${PASSPHRASE}\r\n`,
    ...exporting,
  );
  expect(done).toMatchObject({
    name: "web",
    isEncrypted: true,
    files: expect.arrayContaining([`${file}.part2`]),
  });
  expect(done.keptBytes).toBeGreaterThan(8 << 20);
  await expectUnharmed(alpha, "web");

  expect(await withPassphrase(beta, "wrong", "import", file)).toMatchObject({
    error: { code: "COURIER_FILE" },
  });
  expect(await withPassphrase(alpha, PASSPHRASE, "import", file)).toMatchObject({
    error: { code: "IMPORT_REFUSED" },
  });
  await beta.call("arm-fault", { point: "destination-point-arriving", action: "kill:30" });
  expect(await withPassphrase(beta, PASSPHRASE, "import", file)).toHaveProperty("error");
  await beta.exited();
  await beta.start();
  const imported = await withPassphrase<Imported>(beta, PASSPHRASE, "import", file);
  expect(imported).toMatchObject({ name: "web", isWhole: true, at: done.at, sourceName: "alpha" });
  expect(imported.writtenBytes).toBeLessThan(FILL_BYTES * 0.8);
  for (const host of [alpha, beta]) {
    const audit = JSON.stringify(await host.call("audit", {}));
    expect(audit).toContain(file);
    expect(audit + readFileSync(host.logPath, "utf8")).not.toContain(PASSPHRASE);
  }

  await cluster.formed();
  const hop = await sojournJson<HopReport>(alpha, "migrate", "web", "beta");
  expect(hop.diskBytesSent).toBeLessThan(FILL_BYTES / 4);
  await expectUnharmed(beta, "web");
});

test("a domain that is off travels, too; its copy is protected from then on, and no older file replaces it", async () => {
  await createDomain(alpha, "db");
  await alpha.call("stop", { domain: "db" });
  const file = join(cluster.folder, "db.sojourn");
  await sojournJson(alpha, "export", "db", file);
  truncateSync(file, statSync(file).size - 1);
  expect((await refusal(beta, ["import", file], "COURIER_FILE")).remedy).toContain("--salvage");
  expect((await sojourn(alpha, "export", "db", file)).stdout).toContain("from an earlier attempt");
  expect((await sojourn(beta, "import", file, "--check")).stdout).toContain("complete and intact");
  expect((await refusal(beta, ["import", file, "--encrypted"], "COURIER_FILE")).message).toContain(
    "not encrypted",
  );
  expect((await sojourn(beta, "import", file)).stdout).toMatch(
    /is not encrypted.*sojourn protect db --on beta/s,
  );
  expect(sha256(await vbdPath(beta, "db"))).toBe(sha256(await vbdPath(alpha, "db")));
  expect(await sojournJson(beta, "import", file)).toMatchObject({ isWhole: true, writtenBytes: 0 });

  await alpha.call("start", { domain: "db" });
  await alpha.call("protect", { domain: "db", host: "beta", everyMs: 3_600_000 });
  const point = await until("a point", async () => (await alpha.call("points", { domain: "db" }))[0]?.point);
  // The two attempts to export have had the first two numbers.
  expect(point.name).toBe("1.3");
  expect((await refusal(beta, ["import", file], "IMPORT_REFUSED")).message).toContain("has a newer replica");

  const stranger = await Cluster.start({ names: ["gamma"] });
  try {
    expect((await refusal(stranger.host("gamma"), ["import", file], "IMPORT_REFUSED")).remedy).toContain(
      "sojourn join",
    );
  } finally {
    await stranger.stop();
  }
});

test("a command that needs the disks ends an export, and does not wait for it", async () => {
  await createDomain(alpha, "mail");
  // This caller never offers its file.
  const began = Promise.withResolvers<void>();
  const params = { domain: "mail", file: join(cluster.folder, "mail.sojourn") };
  const exporting = alpha
    .call("export", params, { onEvent: () => began.resolve() })
    .catch((error: Error) => error.message);
  await began.promise;
  await refusal(alpha, ["export", "mail", params.file], "COURIER_STOPPED");
  await alpha.call("migrate", { domain: "mail", to: "beta" });
  expect(await exporting).toContain("another command needs the VM's disks");
  await expectUnharmed(beta, "mail");
});

test("a guest that --quiesce may have left frozen does not migrate", async () => {
  const { id } = await createDomain(alpha, "cold");
  // This guest has no agent, so the next daemon asks for the thaw until the note has gone.
  const note = join(alpha.runDir, id, "frozen");
  writeFileSync(note, "");
  await alpha.restart();
  const { message } = await refusal(alpha, ["migrate", "cold", "beta"], "MIGRATION_FAILED");
  expect(message).toContain("has not confirmed the thaw");
  rmSync(note);
  await alpha.call("migrate", { domain: "cold", to: "beta" });
});

test("an imported copy is adopted when its host is lost, and that host gives the domain up when it returns", async () => {
  await createDomain(alpha, "shop");
  const file = join(cluster.folder, "shop.sojourn");
  await sojournJson(alpha, "export", "shop", file);
  await alpha.kill9();
  for (const pid of processesOf(alpha.dataDir)) killQuietly(pid);
  await sojournJson(beta, "import", file);
  await sojournJson(beta, "recover", "shop", "--adopt", "--reason", "alpha burnt down");
  await expectUnharmed(beta, "shop");
  await alpha.start();
  await expect(alpha.call("start", { domain: "shop" })).rejects.toThrow();
  expect(await alpha.call("show", { domain: "shop" })).toMatchObject({ hostName: "beta" });
  await expectUnharmed(beta, "shop");
});
