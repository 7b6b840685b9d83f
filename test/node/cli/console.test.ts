/** Tests `sojourn console` and `logs`. The guest's serial console looks like QEMU's: a unix socket and a file. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdir, writeFile } from "node:fs/promises";
import { createServer, type Server } from "node:net";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { afterEach, beforeEach, expect, test } from "vitest";
import type { DomainDetail } from "../../../node/contract/api.ts";
import { environmentOf } from "../../../testnet/harness/executable.ts";
import { isInstalled } from "../../../testnet/harness/is-installed.ts";
import { domainDetail, hostInfo } from "../api/samples.ts";
import { startTestDaemon, type TestDaemon } from "../api/test-daemon.ts";
import { EXECUTABLE, runSojourn } from "./run-sojourn.ts";

const hasScript = isInstalled("script");

let daemon: TestDaemon;
let console: Server;
let typed: string;
let detail: DomainDetail;

beforeEach(async () => {
  daemon = await startTestDaemon({
    info: () => ({ ...hostInfo, dataDir: daemon.folder }),
    show: () => detail,
  });
  const consolePath = join(daemon.folder, "serial");
  detail = { ...domainDetail, hypervisor: "qemu", state: "running", guest: { consolePath } };
  typed = "";
  console = createServer((client) => {
    client.write("login: ");
    client.on("data", (keys) => {
      typed += keys;
      client.write(`you typed ${JSON.stringify(String(keys))}`);
    });
    client.on("error", () => undefined);
  });
  console.listen(consolePath);
  await once(console, "listening");
});
afterEach(async () => {
  console.close();
  await daemon[Symbol.asyncDispose]();
});

test("`console` works without a terminal, and prints what the guest writes", async () => {
  expect(await runSojourn(["console", "web"], daemon)).toEqual({ code: 0, stderr: "", stdout: "login: " });
});

test.skipIf(!hasScript)(
  "`console` on a terminal sends every key to the guest, and ends with Ctrl-]",
  async () => {
    const env = { ...environmentOf(), SOJOURN_ADDR: daemon.socketPath };
    const command = `${process.execPath} ${EXECUTABLE} console web`;
    const child = spawn("script", ["-qec", command, "/dev/null"], {
      env,
      stdio: ["pipe", "pipe", "inherit"],
    });
    const connected = once(console, "connection");
    let said = "";
    child.stdout.setEncoding("utf8").on("data", (more) => (said += more));
    while (!said.includes("connected")) await once(child.stdout, "data");
    const [client] = await connected;
    child.stdin.write("\x03");
    await once(client, "data");
    child.stdin.write("ls\x1drm");
    const [code] = await once(child, "exit");
    expect({ code, typed }).toEqual({ code: 0, typed: "\x03ls" });
    expect(said).toMatch(/connected to web; Ctrl-\] ends this.*login: /s);
  },
);

test("`console` says why a domain has no console here, and what to do", async () => {
  detail = { ...detail, state: "shutoff" };
  expect((await runSojourn(["console", "web"], daemon)).stderr).toContain("sojourn start web");
  detail = { ...detail, state: "running", hypervisor: "wasm", guest: {} };
  expect((await runSojourn(["console", "web"], daemon)).stderr).toContain("no serial console");
});

test("`logs` prints the last lines of a guest's console, or names the daemon's own log", async () => {
  expect((await runSojourn(["logs"], daemon)).stderr).toContain("journalctl -u sojourn");
  expect((await runSojourn(["logs", "web"], daemon)).stderr).toContain("there is no log");
  const folder = join(daemon.folder, "run", detail.id);
  await mkdir(folder, { recursive: true });
  await writeFile(join(folder, "console.log"), "one\ntwo\nthree\n");
  const before = detail;
  detail = { ...before, hypervisor: "libvirt", guest: {} };
  expect((await runSojourn(["logs", "web"], daemon)).stderr).toContain("into its <serial>");
  detail = { ...detail, guest: { consoleLogPath: join(folder, "console.log") } };
  expect((await runSojourn(["logs", "web", "-n", "1"], daemon)).stdout).toBe("three\n");
  detail = before;
  expect((await runSojourn(["logs", "web"], daemon)).stdout).toBe("one\ntwo\nthree\n");
  expect((await runSojourn(["logs", "web", "-n", "2"], daemon)).stdout).toBe("two\nthree\n");
});

test.skipIf(!hasScript)(
  "`logs` lets a guest control no terminal, and passes its bytes on unchanged in a pipe",
  async () => {
    const folder = join(daemon.folder, "run", detail.id);
    await mkdir(folder, { recursive: true });
    const written = "\x1b[0;32m  OK  \x1b[0m Started\r\n\x1b]0;title\x07\x1b[2Jlogin: \u009b2J\u202eé";
    await writeFile(join(folder, "console.log"), written);
    expect((await runSojourn(["logs", "web"], daemon)).stdout).toBe(written);
    const child = spawn("script", ["-qec", `${process.execPath} ${EXECUTABLE} logs web`, "/dev/null"], {
      env: { ...environmentOf(), SOJOURN_ADDR: daemon.socketPath },
      stdio: ["ignore", "pipe", "inherit"],
    });
    const stdout = await text(child.stdout);
    expect(stdout).toBe("  OK   Started\r\n^[]0;title^G^[[2Jlogin: ?2J?é");
  },
);
