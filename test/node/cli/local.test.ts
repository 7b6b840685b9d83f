/** Tests the commands that need no daemon: init, the checks of `up`, and nbd-serve. */

import { once } from "node:events";
import { mkdir, mkdtemp, readdir, readFile, rm, stat, truncate, writeFile } from "node:fs/promises";
import { connect } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { afterEach, beforeEach, describe, expect, onTestFinished, test } from "vitest";
import { readConfigFile } from "../../../node/config/config-file.ts";
import { NbdClient } from "../../../storage/nbd/client.ts";
import { runSojourn, spawnSojourn } from "./run-sojourn.ts";

let folder: string;
beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), "sojourn-local-"));
});
afterEach(() => rm(folder, { recursive: true, force: true }));

async function initJson(...args: string[]): Promise<Record<string, unknown>> {
  const { code, stdout, stderr } = await runSojourn([
    "init",
    "--data-dir",
    join(folder, "data"),
    "--json",
    ...args,
  ]);
  expect({ code, stderr }).toEqual({ code: 0, stderr: "" });
  return JSON.parse(stdout) as Record<string, unknown>;
}

describe("with `sojourn init`", () => {
  test("`init` warns that no domain can start in a data folder whose path is too long", async () => {
    const { code, stderr } = await runSojourn(["init", "--data-dir", join(folder, "d".repeat(60))]);
    expect(code).toBe(0);
    expect(stderr).toMatch(/is \d+ bytes long.*may have at most 51.*remedy: name a shorter folder/s);
  });

  test("`init` says to start both units next, as the manual does", async () => {
    const { stdout } = await runSojourn(["init", "--data-dir", join(folder, "data")]);
    expect(stdout).toMatch(/next +`systemctl start sojourn sojourn-domains`/);
  });

  test("`init` writes the settings of the command line, and a key that only its owner can read", async () => {
    const said = await initJson("--name", "alpha", "--listen", "127.0.0.1:4801");
    const dataDir = join(folder, "data");
    expect(said).toMatchObject({
      config: join(dataDir, "config.json"),
      configCreated: true,
      key: join(dataDir, "host.key"),
      keyCreated: true,
      host: expect.stringMatching(/^12D3KooW/),
    });
    expect(await readConfigFile(join(dataDir, "config.json"))).toEqual({
      name: "alpha",
      control: { listen: "127.0.0.1:4801" },
    });
    const text = await readFile(join(dataDir, "config.json"), "utf8");
    expect(text).toMatch(/^\/\/ migration\.iterationsMax\n\/\/ {5}\S.*\n\/\/ {5}default 30: /m);
    for (const file of ["config.json", "host.key"]) {
      expect((await stat(join(dataDir, file))).mode & 0o777, file).toBe(0o600);
    }
  });

  test("`init` changes nothing when it runs again, and says so", async () => {
    const first = await initJson("--name", "alpha");
    const again = await initJson("--name", "alpha");
    expect(again).toEqual({ ...first, configCreated: false, keyCreated: false });
    const { stdout } = await runSojourn(["init", "--data-dir", join(folder, "data")]);
    expect(stdout.match(/was there, unchanged/g)).toHaveLength(2);
  });

  test("`init` does not change a configuration that has another value", async () => {
    await initJson("--name", "alpha");
    const before = await readFile(join(folder, "data", "config.json"), "utf8");
    const { code, stderr } = await runSojourn(["init", "--data-dir", join(folder, "data"), "--name", "beta"]);
    expect(code).toBe(2);
    expect(stderr).toContain("edit it instead");
    expect(await readFile(join(folder, "data", "config.json"), "utf8")).toBe(before);
  });

  test.each([
    [["--listen", "somewhere"], /control\.listen: must be an IP address and a port/],
    [["--announce", "127.0.0.1:1"], /control\.announce\.0: must be a multiaddr/],
    [["--open-ports", "--listen", "127.0.0.1:4701"], /router\.openPorts: needs a fixed port/],
    [["--open-ports", "--announce", "none"], /router\.openPorts: has no effect/],
    [["--peer", "/ip4/127.0.0.1/tcp/1"], /unknown option '--peer'/],
  ])("`init` refuses the arguments %j, and creates nothing", async (args, complaint) => {
    const { code, stderr } = await runSojourn(["init", "--data-dir", join(folder, "data"), ...args]);
    expect(code).toBe(2);
    expect(stderr).toMatch(complaint);
    await expect(stat(join(folder, "data"))).rejects.toMatchObject({ code: "ENOENT" });
  });

  test("`init --reference` explains every setting, and writes nothing", async () => {
    const { code, stdout } = await runSojourn(["init", "--data-dir", join(folder, "data"), "--reference"]);
    expect(code).toBe(0);
    expect(stdout).toMatch(/^migration\.iterationsMax\n {4}\S.*\n {4}default 30: /m);
    expect(await initJson("--reference")).toContainEqual({
      option: "migration.iterationsMax",
      default: 30,
      kind: "number",
      flag: "--migration-iterations-max <number>",
      description: expect.any(String),
      reason: expect.any(String),
    });
    await expect(stat(join(folder, "data"))).rejects.toMatchObject({ code: "ENOENT" });
  });
});

describe("with `sojourn up`", () => {
  test("`up` refuses a wrong configuration before anything starts, and names the setting", async () => {
    await writeFile(join(folder, "config.json"), '{"migration":{"iterationsMax":0}}');
    const { code, stderr } = await runSojourn(["up", "--data-dir", folder]);
    expect(code).toBe(2);
    expect(stderr).toMatch(/migration\.iterationsMax: .* \(CONFIG_INVALID\)\n/);
  });

  test("`up --existing-host` makes no new host of an empty mount point, and says what to do", async () => {
    const args = ["up", "--data-dir", folder, "--existing-host"];
    const { code, stderr } = await runSojourn(args);
    expect(code).toBe(2);
    expect(stderr).toMatch(/there is no .*host\.key.*HOST_KEY_MISSING.*remedy: mount .*`sojourn init`/s);
    // In a folder that `setup` or the package has prepared, the service only has nothing to do yet.
    await mkdir(join(folder, "hooks"));
    await writeFile(join(folder, "hooks", "README"), "");
    expect((await runSojourn(args)).code).toBe(0);
    expect(await readdir(folder)).toEqual(["hooks"]);
  });

  test("`up` takes a setting as a flag, which overrides the file", async () => {
    await writeFile(join(folder, "config.json"), '{"migration":{"iterationsMax":5}}');
    const { code, stderr } = await runSojourn([
      "up",
      "--data-dir",
      folder,
      "--migration-iterations-max",
      "many",
    ]);
    expect(code).toBe(2);
    expect(stderr).toContain("migration.iterationsMax");
  });
});

async function servedAtPort(file: string, ...args: string[]) {
  const child = spawnSojourn(["nbd-serve", file, "--port", "0", ...args]);
  onTestFinished(() => void child.kill());
  const stderr = text(child.stderr);
  const [line] = (await once(child.stdout, "data")) as [Buffer];
  return { child, uri: /nbd:\S+/.exec(String(line))![0], stderr };
}

/** The server's answer to a client that asks which exports there are. */
async function exportsAt(address: { host: string; port: number }): Promise<string> {
  const socket = connect(address);
  await once(socket, "data");
  const list = Buffer.of(0, 0, 0, 3);
  socket.write(Buffer.concat([Buffer.of(0, 0, 0, 3), Buffer.from("IHAVEOPT"), list, Buffer.alloc(4)]));
  const [answer] = (await once(socket, "data")) as [Buffer];
  socket.destroy();
  return answer.toString("latin1");
}

describe("with `sojourn nbd-serve`", () => {
  test("`nbd-serve` serves a file until it is interrupted", async () => {
    const [file, socketPath] = [join(folder, "disk.img"), join(folder, "nbd.sock")];
    await writeFile(file, "");
    await truncate(file, 1 << 20);
    const child = spawnSojourn(["nbd-serve", file, "--unix", socketPath, "--read-only"]);
    const closed = once(child, "close");
    const [line] = (await once(child.stdout, "data")) as [Buffer];
    expect(line.toString()).toBe(`serving ${file} (1MiB) at nbd+unix:///?socket=${socketPath}\n`);
    const socket = connect(socketPath);
    const [greeting] = (await once(socket, "data")) as [Buffer];
    expect(greeting.subarray(0, 16).toString()).toBe("NBDMAGICIHAVEOPT");
    socket.destroy();
    child.kill("SIGINT");
    expect(await closed).toEqual([0, null]);
    await expect(stat(socketPath)).rejects.toMatchObject({ code: "ENOENT" });
  });

  test("`nbd-serve --port` warns that every local user can write, unless the export's name is secret", async () => {
    const file = join(folder, "disk.img");
    await writeFile(file, Buffer.alloc(4096, 7));
    const [open, secret] = await Promise.all([
      servedAtPort(file, "--read-only"),
      servedAtPort(file, "--secret-name"),
    ]);
    const { hostname: host, port, pathname } = new URL(secret.uri);
    const address = { host, port: Number(port) };
    await expect(NbdClient.connect(address, { exportName: "" })).rejects.toThrow();
    expect(await exportsAt(address)).not.toContain(pathname.slice(1));
    const client = await NbdClient.connect(address, { exportName: pathname.slice(1) });
    expect(await client.read(0, 2)).toEqual(Buffer.of(7, 7));
    client.destroy();
    for (const { child } of [open, secret]) child.kill("SIGINT");
    expect(await open.stderr).toMatch(/every user.*--unix PATH/s);
    expect(await secret.stderr).toBe("");
  });

  test.each([[[]], [["--unix", "/tmp/x.sock", "--port", "0"]]])(
    "`nbd-serve` refuses the arguments %j, because it needs exactly one place to listen",
    async (args) => {
      const { code, stderr } = await runSojourn(["nbd-serve", "disk.img", ...args]);
      expect(code).toBe(2);
      expect(stderr).toContain("one place to listen");
    },
  );

  test("`nbd-serve` fails if the file does not exist, and says so", async () => {
    const { code, stderr } = await runSojourn(["nbd-serve", join(folder, "none"), "--port", "0"]);
    expect(code).toBe(2);
    expect(stderr).toContain("there is no file");
  });
});
