/**
 * Tests the systemd units that `sojourn setup --xen` writes. A real systemd boots with them, restarts the daemon and
 * shuts the host down.
 */

import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { dirname, join } from "node:path";
import { promisify } from "node:util";
import { afterEach, beforeEach, expect, test } from "vitest";
import { parseEnvironmentFile } from "../../node/cli/setup/environment-file.ts";
import { executableOf } from "../../testnet/harness/executable.ts";
import { until } from "../../testnet/harness/waiting.ts";
import { mayMount } from "../privileges.ts";

const REPOSITORY = join(import.meta.dirname, "..", "..");
const SYSTEMD = "/lib/systemd/systemd";
/**
 * Where the files of the test's host are. The folder must not lie on an overlay file system, because the test puts an
 * overlay on it, and these cannot be stacked.
 */
const MEMORY = "/dev/shm";
const canBoot = existsSync(SYSTEMD) && existsSync(MEMORY) && mayMount();
/** Units of this machine that are turned off in the test: they would change the machine, or take long. */
const MASKED = [
  "systemd-sysctl",
  "systemd-modules-load",
  "systemd-binfmt",
  "systemd-timesyncd",
  "postgresql",
];
const TIMEOUT_MS = 900_000;
const PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

let folder: string;
let host: ChildProcess | undefined;

beforeEach(() => {
  folder = mkdtempSync(join(MEMORY, "sojourn-systemd-"));
  for (const unit of MASKED) link("/dev/null", `etc/systemd/system/${unit}.service`);
  put(
    "usr/local/bin/sojourn",
    `#!/bin/sh\nexec ${inHost(process.execPath)} ${inHost(executableOf("sources"))} "$@"\n`,
  );
  // Replace `modprobe` by a program that does nothing, because the test needs no kernel modules.
  link("/bin/true", "usr/local/bin/modprobe");
  // Replace Xen's own unit `xendomains`. The real unit saves or ends all domains when it stops. The replacement only
  // records which processes of Sojourn still run at that time.
  put(
    "etc/systemd/system/xendomains.service",
    "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/true\n" +
      "ExecStop=-/bin/sh -c 'pgrep -af sojourn >/var/log/left'\n[Install]\nWantedBy=multi-user.target\n",
  );
  link("../xendomains.service", "etc/systemd/system/multi-user.target.wants/xendomains.service");
});
afterEach(async () => {
  if (host?.exitCode === null) {
    const ended = once(host, "exit");
    // Kill the first process of the host, and all others end with it. Then the script that has started it cleans up.
    process.kill(childOf(host.pid!), "SIGKILL");
    await ended;
  }
  rmSync(folder, { recursive: true, force: true });
});

function put(path: string, text: string): void {
  const file = join(folder, "upper", path);
  mkdirSync(dirname(file), { recursive: true });
  writeFileSync(file, text, { mode: 0o755 });
}

function link(target: string, path: string): void {
  const file = join(folder, "upper", path);
  mkdirSync(dirname(file), { recursive: true });
  symlinkSync(target, file);
}

function inHost(path: string): string {
  return path.startsWith(REPOSITORY) ? path.replace(REPOSITORY, "/opt/sojourn") : path;
}

async function boot(state = "running"): Promise<void> {
  const script = join(import.meta.dirname, "systemd-host.sh");
  host = spawn(script, [folder, REPOSITORY], { stdio: "ignore" });
  await until(
    "the host is up",
    async () => {
      // The command exits with 0 only if the state is "running".
      const { stdout = "" } = await run("systemctl", "is-system-running").catch(
        (error: { stdout?: string }) => error,
      );
      return stdout.trim() === state || undefined;
    },
    { timeoutMs: TIMEOUT_MS / 3 },
  );
}

async function powerOff(): Promise<void> {
  const ended = once(host!, "exit");
  await run("systemctl", "poweroff").catch(() => undefined);
  await ended;
}

/**
 * Runs a command inside the test's host, which runs in namespaces of its own. `nsenter` needs the id of the first
 * process in these namespaces. This process is a grandchild of the script that has started the host.
 */
async function run(...command: readonly string[]): Promise<{ stdout: string }> {
  const first = String(childOf(childOf(host!.pid!)));
  const where = ["-t", first, "-m", "-p", "-u", "-i", "-n", "-C", "-r", "-w"];
  const environment = ["/usr/bin/env", "-i", `PATH=${PATH}`, "HOME=/root"];
  return promisify(execFile)("nsenter", [...where, ...environment, ...command]);
}

function childOf(pid: number): number {
  const [first = ""] = readFileSync(`/proc/${pid}/task/${pid}/children`, "utf8").trim().split(" ");
  if (first === "") throw new Error(`${pid} has no child`);
  return Number(first);
}

/**
 * Checks that neither a guest nor a daemon was running when `xendomains` stopped. The real unit would have saved or
 * ended them.
 */
function expectNothingLeft(): void {
  const file = join(folder, "upper", "var", "log", "left");
  expect(readFileSync(file, "utf8")).not.toMatch(/guest-process|up --data-dir/);
  rmSync(file);
}

/** Lines as people write them in `/etc/default/sojourn`. */
const LINES = [
  'DRAIN_OPTIONS="--to beta"   # move them\n',
  "DRAIN_OPTIONS='--to \"beta\"' \\\n  --json\nUNDRAIN_OPTIONS=\n",
  'export DRAIN_OPTIONS="--to beta"\n',
  '\uFEFFDRAIN_OPTIONS="--to beta"\r\nUNDRAIN_OPTIONS= --crashed \r\n',
  '; DRAIN_OPTIONS=no\n DRAIN_OPTIONS = --to "be\\ta" \nUNDRAIN_OPTIONS="a\\$b\\c\nd" e\n',
  'DRAIN_OPTIONS: "--to=beta"\nUNDRAIN_OPTIONS="--crashed\n',
] as const;

/** Lets systemd read the file `/srv/<name>` for a unit, and returns the variables that the unit's program got. */
async function variablesIn(name: string): Promise<string[]> {
  await run("systemctl", "start", `lines@${name}`);
  const variables = readFileSync(join(folder, "upper", "srv", `${name}.out`), "utf8").split("\0");
  return variables.filter((variable) => /^(UN)?DRAIN_OPTIONS=/.test(variable)).sort();
}

/** Uses the HTTP port as another user of the test's host. Returns "done", or the error's code. */
async function tryHttpPort(how: "listen" | "connect"): Promise<string> {
  const program = `
    process.setuid(65534);
    const [net, end] = [require("node:net"), (text) => process.stdout.write(text, () => process.exit())];
    ${how === "listen" ? "net.createServer()" : "new net.Socket()"}.on("error", ({ code }) => end(code))
      .${how}({ host: "127.0.0.1", port: 4700, reusePort: true }, () => end("done"));`;
  return (await run(inHost(process.execPath), "-e", program)).stdout;
}

async function stateOf(domain: string): Promise<string> {
  const { stdout } = await run("sojourn", "show", domain, "--json");
  return (JSON.parse(stdout) as { state: string }).state;
}

test.skipIf(!canBoot)(
  "domains keep running when the daemon restarts, stop before it at a shutdown, and run after the next boot",
  async () => {
    put(
      "etc/systemd/system/lines@.service",
      "[Service]\nType=oneshot\nEnvironmentFile=/srv/%i\nExecStart=/bin/sh -c 'env -0 >/srv/%i.out'\n",
    );
    for (const [index, lines] of LINES.entries()) put(`srv/${index}`, lines);
    await boot();
    for (const [index, lines] of LINES.entries()) {
      const ours = parseEnvironmentFile(lines).set.map(({ name, value }) => `${name}=${value}`);
      expect(await variablesIn(`${index}`), lines).toEqual(ours.sort());
    }
    await run("sojourn", "setup", "--xen", "--yes");
    // A host that is not set up yet has nothing to start. That is no failure, and its boot waits for nothing.
    await run("systemctl", "start", "sojourn", "sojourn-domains");
    const isOver = async () =>
      (await run("systemctl", "show", "-P", "ActiveState", "sojourn")).stdout === "inactive\n" || undefined;
    await until("the daemon has nothing to do", isOver, { timeoutMs: TIMEOUT_MS / 3 });
    await run("sojourn", "init", "--listen", "127.0.0.1:4701", "--data-listen", "127.0.0.1:4702");
    await run("systemctl", "start", "sojourn", "sojourn-domains");
    await run("sojourn", "create", "web", "--memory", "16MiB", "--disk", "root=64MiB", "--workload", "web");
    await run("truncate", "-s", "16M", "/srv/lost.img");
    await run(
      "sojourn",
      "create",
      "lost",
      "--hypervisor",
      "wasm",
      "--memory",
      "16MiB",
      "--disk",
      "root=/srv/lost.img",
    );
    const guest = (await run("pgrep", "-f", "guest-process")).stdout;
    expect(await tryHttpPort("connect")).toBe("done");
    const holder = async () => (await run("systemctl", "show", "-P", "ActiveState", "sojourn-port")).stdout;
    await until("the port is held", async () => (await holder()) === "active\n" || undefined);
    await run("systemctl", "stop", "sojourn");
    expect([await tryHttpPort("listen"), await tryHttpPort("connect")]).toEqual([
      "EADDRINUSE",
      "ECONNREFUSED",
    ]);
    await run("systemctl", "start", "sojourn");
    await until("the daemon answers again", () => stateOf("web").catch(() => undefined), {
      timeoutMs: TIMEOUT_MS / 3,
    });
    expect((await run("pgrep", "-f", "guest-process")).stdout).toBe(guest);
    await powerOff();
    expectNothingLeft();
    rmSync(join(folder, "upper", "srv", "lost.img"));
    await boot();
    expect(await stateOf("web")).toBe("running");
    // The domain `lost` cannot start, because its disk is missing. Even so, the next shutdown must drain the host of
    // its other domains (move them away or stop them), and not leave them to `xendomains`.
    expect(await stateOf("lost")).not.toBe("running");
    await run("sojourn", "verify", "web");
    // Somebody has made a mistake in this file. The host's own domains are shut down nevertheless.
    await run("sh", "-c", `echo 'DRAIN_OPTIONS="--to beta"   # move them' >/etc/default/sojourn`);
    await powerOff();
    expectNothingLeft();
    // The host is shut down while the unit still starts domains.
    put(
      "etc/systemd/system/sojourn-domains.service.d/slow.conf",
      "[Service]\nExecStart=/bin/sleep infinity\n",
    );
    await boot("starting");
    const isUp = async () => (await stateOf("web").catch(() => "")) === "running" || undefined;
    await until("the VM runs", isUp, { timeoutMs: TIMEOUT_MS / 3 });
    await powerOff();
    expectNothingLeft();
  },
  TIMEOUT_MS,
);

test.skipIf(!canBoot)(
  "the fuse has a unit that outlives the daemon, is restarted, ends a guest without a lease, and goes with the last guard",
  async () => {
    const eventually = (what: string, holds: () => Promise<unknown>): Promise<unknown> =>
      until(what, async () => (await holds().catch(() => false)) || undefined, { timeoutMs: TIMEOUT_MS / 3 });
    const fuse = async (property = "MainPID"): Promise<string> =>
      (await run("systemctl", "show", "-P", property, "sojourn-fuse")).stdout.trim();
    const ports = (at: number): string[] => [
      "--listen",
      `127.0.0.1:${at}1`,
      "--data-listen",
      `127.0.0.1:${at}2`,
    ];
    await boot();
    await run("sojourn", "setup", "--xen", "--yes");
    await run("sojourn", "init", ...ports(470));
    await run("systemctl", "start", "sojourn");
    await eventually("the daemon answers", () => run("sojourn", "info"));
    const { token } = JSON.parse((await run("sojourn", "invite", "--uses", "2", "--json")).stdout);
    for (const [index, name] of ["beta", "gamma"].entries()) {
      await run(
        "sojourn",
        "join",
        token,
        "--name",
        name,
        "--data-dir",
        `/srv/${name}`,
        ...ports(471 + index),
      );
      await run("systemd-run", "--unit", name, "/usr/local/bin/sojourn", "up", "--data-dir", `/srv/${name}`);
    }
    await run("sojourn", "create", "web", "--memory", "16MiB", "--disk", "root=16MiB", "--workload", "idle");
    expect(await fuse("LoadState")).toBe("not-found");
    await eventually("the guard begins", () =>
      run("sojourn", "protect", "web", "--on", "beta", "--failover"),
    );
    // Otherwise beta would take over if this host's daemon is slow to start again.
    await run("systemctl", "stop", "beta");
    const first = await fuse();
    await expect(run("systemctl", "stop", "sojourn-fuse")).rejects.toThrow();

    await run("systemctl", "stop", "sojourn");
    expect(await fuse()).toBe(first);
    await run("kill", "-9", first);
    await eventually("the next fuse", async () => ![first, "0"].includes(await fuse()));
    await eventually("the guest's end", () =>
      run("pgrep", "-f", "guest-process /var/lib").then(
        () => false,
        () => true,
      ),
    );
    await run("systemctl", "start", "sojourn");
    await eventually("the VM runs again", async () => (await stateOf("web")) === "running");
    await eventually("the guard ends", () => run("sojourn", "protect", "web", "--no-failover"));
    await eventually("the unit is gone", async () => (await fuse("LoadState")) === "not-found");
  },
  TIMEOUT_MS,
);
