/** Tests the fuse as a process of its own. Other processes stand for guests, and a file for the watchdog. */

import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import type { Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { type Answer, type Deadline, type GuestPlace, SOCKET_NAME } from "../../../node/fencing/orders.ts";
import { connectUnix } from "../../../node/system/connect-unix.ts";
import { startTimeOf } from "../../../node/system/process-start.ts";
import { uptimeMs } from "../../../node/system/uptime.ts";
import { isInstalled } from "../../../testnet/harness/is-installed.ts";
import { until } from "../../../testnet/harness/waiting.ts";
import { mayMount } from "../../privileges.ts";

const FUSE = join(import.meta.dirname, "../../../node/fencing/fuse.ts");
const LONG_MS = 600_000;

let folder: string;
let children: ChildProcess[];
let socket: Socket;
let answers: Answer[];
let orders = 0;

beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sj-fuse-"));
  children = [];
});

afterEach(async () => {
  await Promise.all(children.map(kill));
  rmSync(folder, { recursive: true, force: true, maxRetries: 5 });
});

function run(...[program, ...words]: string[]): ChildProcess {
  const child = spawn(program!, words, { cwd: folder, stdio: ["pipe", "ignore", "inherit"] });
  children.push(child);
  return child;
}

const isAlive = ({ exitCode, signalCode }: ChildProcess): boolean => exitCode === null && signalCode === null;
const sees = (what: string, holds: () => unknown): Promise<unknown> =>
  until(what, () => holds() || undefined);
const ends = (child: ChildProcess): Promise<unknown> => sees("an end", () => !isAlive(child));
const textOf = (name: string): string =>
  existsSync(join(folder, name)) ? readFileSync(join(folder, name), "utf8") : "";

async function kill(child: ChildProcess): Promise<void> {
  child.kill("SIGKILL");
  await ends(child);
}

async function startFuse(within: string[] = [], flags: string[] = []): Promise<ChildProcess> {
  const fuse = run(...within, process.execPath, ...flags, FUSE, folder);
  socket = await until("the fencing process's socket", () =>
    connectUnix(join(folder, SOCKET_NAME)).catch(() => undefined),
  );
  answers = [];
  const lines = createInterface({ input: socket }).on("error", () => undefined);
  lines.on("line", (line) => answers.push(JSON.parse(line) as Answer));
  return fuse;
}

function order(wicks: Record<string, Deadline>, watchdog?: string): Promise<Answer> {
  const number = ++orders;
  socket.write(`${JSON.stringify({ number, wicks, watchdog })}\n`);
  return until("the fencing process's answer", () => answers.find((answer) => answer.number === number));
}

function deadline(guest: GuestPlace | string, endInMs: number, isStill = false): Deadline {
  const place = typeof guest === "string" ? { kind: "process" as const, file: join(folder, guest) } : guest;
  return {
    guest: place,
    endAtMs: uptimeMs() + endInMs,
    isStill,
    suspendAtMs: 0,
    isHeld: false,
    startedAtMs: 0,
  };
}

function startGuest(name: string, startTime?: string): ChildProcess {
  const guest = run("cat");
  writeFileSync(
    join(folder, name),
    JSON.stringify({ pid: guest.pid, startTime: startTime ?? startTimeOf(guest.pid!) }),
  );
  return guest;
}

it("ends a guest whose lease is over, also one that starts later, and no other process", async () => {
  const fuse = await startFuse();
  const [over, leased, still] = ["over", "leased", "still"].map((name) => startGuest(name));
  // This process has got the id of a guest that has ended.
  const stranger = startGuest("reused", "1");
  const wicks = {
    over: deadline("over", 500),
    leased: deadline("leased", LONG_MS),
    still: deadline("still", 0, true),
  };
  const { found, lacks } = await order({
    ...wicks,
    reused: deadline("reused", 0),
    late: deadline("late", 0),
  });
  expect(found).toEqual(expect.arrayContaining(["leased", "still"]));
  expect(found).not.toContain("reused");
  await ends(over!);
  await ends(startGuest("late"));
  await sees("the fencing process's news", () => answers.at(-1)?.endedAtMs.late);
  expect(answers.at(-1)!.endedAtMs.over).toBeGreaterThanOrEqual(wicks.over.endAtMs);
  expect([leased!, still!, stranger].map(isAlive)).toEqual([true, true, true]);

  const status = readFileSync(`/proc/${fuse.pid}/status`, "utf8");
  const lockedKiB = Number(/VmLck:\s+(\d+)/.exec(status)![1]);
  expect(lockedKiB > 50_000).toBe(!lacks.includes("locked memory"));
  const policy = readFileSync(`/proc/${fuse.pid}/stat`, "utf8").split(" ")[40];
  expect(policy).toBe(lacks.includes("real-time priority") ? "0" : "1");
});

it("keeps its deadlines over its own restart, tolerates no second fuse, and stays for a guest when it is told to end", async () => {
  const first = await startFuse();
  const [over, leased] = ["over", "leased"].map((name) => startGuest(name));
  expect(await once(run(process.execPath, FUSE, folder), "exit")).toEqual([0, null]);
  await order({ over: deadline("over", 2_000), leased: deadline("leased", LONG_MS) });
  await kill(first);
  const second = await startFuse();
  socket.destroy();
  second.kill("SIGTERM");
  await ends(over!);
  expect([leased!, second].map(isAlive)).toEqual([true, true]);
  await kill(leased!);
  await ends(second);
  expect(second.exitCode).toBe(0);
});

it("reads a waiting renewal before it acts, when it has been paused", async () => {
  const fuse = await startFuse();
  const guest = startGuest("web");
  const short = deadline("web", 2_000);
  await order({ web: short });
  fuse.kill("SIGSTOP");
  const renewed = order({ web: deadline("web", LONG_MS) });
  await sees("the first deadline", () => uptimeMs() > short.endAtMs + 200);
  fuse.kill("SIGCONT");
  expect(await renewed).toMatchObject({ found: ["web"], endedAtMs: {} });
  expect(isAlive(guest)).toBe(true);
});

it("outlives the collection of garbage with which V8 shrinks an idle process", async () => {
  const collect = 'process.on("SIGUSR2", () => gc({ type: "major", flavor: "last-resort" }))';
  const fuse = await startFuse([], ["--expose-gc", `--import=data:text/javascript,${collect}`]);
  const many = Array.from({ length: 2_000 }, (_, index) => [`web${index}`, deadline("web", LONG_MS)]);
  await order(Object.fromEntries(many));
  await order({});
  fuse.kill("SIGUSR2");
  await Promise.race([order({}).then(() => order({})), ends(fuse)]);
  expect(isAlive(fuse)).toBe(true);
});

it("finds a QEMU of libvirt by its UUID, whatever its file is called", async () => {
  await startFuse();
  const [web, other] = ["11", "22"].map((uuid) => run("sh", "-c", "read line", "-uuid", uuid));
  writeFileSync(join(folder, "web.pid"), `${other!.pid}`);
  writeFileSync(join(folder, "renamed.pid"), `${web!.pid}`);
  await order({ web: deadline({ kind: "libvirt", folder, uuid: "11" }, 0) });
  await ends(web!);
  expect(isAlive(other!)).toBe(true);
});

describe.skipIf(!mayMount())("with a file for a watchdog device", () => {
  const CLASS = "/sys/class/watchdog/watchdog0";
  const IPMI = "/sys/module/ipmi_watchdog/parameters";

  /** Starts a fuse whose `/sys` has only these settings, in `place`. Returns the path of the device. */
  async function startWith(place: string, settings: Record<string, string | number>): Promise<string> {
    const lines = Object.entries(settings).map(([name, value]) => `echo ${value} >${place}/${name}`);
    const script = ["mount -t tmpfs tmpfs /sys", `mkdir -p ${place}`, ...lines, 'exec "$@"'].join("; ");
    await startFuse(["unshare", "--mount", "sh", "-ec", script, "sh"]);
    return join(folder, "watchdog");
  }

  it.each([
    [CLASS, { nowayout: 0, timeout: 5 }],
    [IPMI, { nowayout: "N", timeout: 5, action: "reset" }],
  ])(
    "feeds the watchdog while a guarded guest may run, and turns it off afterwards: %s",
    async (place, settings) => {
      const device = await startWith(place, settings);
      expect((await order({ web: deadline("web", LONG_MS) }, device)).watchdogProblem).toContain("ENOENT");
      writeFileSync(device, "");
      await sees("three meals", () => textOf("watchdog").startsWith("..."));
      expect(await order({ web: deadline("web", LONG_MS) }, device)).not.toHaveProperty("watchdogProblem");
      expect(await order({ web: deadline("web", 0, true) }, device)).not.toHaveProperty("watchdogProblem");
      expect(textOf("watchdog")).toMatch(/^\.+V$/);
    },
  );

  it.each([
    ["has a timeout of 60 s", CLASS, { nowayout: 0, timeout: 60 }],
    ["has a timeout of 10 s", IPMI, { nowayout: "N", timeout: 10, action: "reset" }],
    ["does not report its timeout", CLASS, { nowayout: 0 }],
  ])("names a watchdog that %s, and still feeds it", async (problem, place, settings) => {
    const device = await startWith(place, settings);
    writeFileSync(device, "");
    expect((await order({ web: deadline("web", LONG_MS) }, device)).watchdogProblem).toContain(problem);
    await sees("three meals", () => textOf("watchdog").startsWith("..."));
  });

  it.each([
    ["nowayout=0", IPMI, { nowayout: "Y", timeout: 5, action: "reset" }],
    ["action=reset", IPMI, { nowayout: "N", timeout: 5, action: "none" }],
    ["does not tell whether", "/sys/module/another_driver", {}],
  ])(
    "never starts a watchdog that may do harm or nothing, and says: %s",
    async (problem, place, settings) => {
      const device = await startWith(place, settings);
      writeFileSync(device, "");
      expect((await order({ web: deadline("web", LONG_MS) }, device)).watchdogProblem).toContain(problem);
      expect(textOf("watchdog")).toBe("");
    },
  );

  it.each([
    ["the kernel's configuration", "echo CONFIG_WATCHDOG=y >/boot/config-$(uname -r)", undefined],
    ["modprobe's options", "echo options softdog nowayout=0 >/run/modprobe.d/a.conf", undefined],
    ["the kernel's configuration", "echo CONFIG_WATCHDOG_NOWAYOUT=y >/boot/config-$(uname -r)", "nowayout=0"],
    [
      "modprobe's options",
      "echo options softdog soft_panic=1 nowayout=1 >/run/modprobe.d/a.conf",
      "nowayout=0",
    ],
    ["nothing", "true", "into /etc/modprobe.d"],
  ])(
    "learns from %s whether softdog can be turned off, if sysfs does not tell (%#)",
    async (_, line, problem) => {
      const script = [
        ...["/sys", "/boot", "/run"].map((path) => `mount -t tmpfs tmpfs ${path}`),
        // Hide this kernel's /proc/config.gz.
        "mkdir /run/proc /run/modprobe.d; mount --rbind /proc /run/proc; mount -t tmpfs tmpfs /proc",
        "ln -s /run/proc/self /run/proc/sys /run/proc/uptime /run/proc/[0-9]* /proc",
        `mkdir -p ${CLASS} /sys/module/softdog /sys/devices/virtual/watchdog/watchdog0; echo 5 >${CLASS}/timeout`,
        line,
        'exec "$@"',
      ];
      await startFuse(["unshare", "--mount", "sh", "-ec", script.join("; "), "sh"]);
      const device = join(folder, "watchdog");
      writeFileSync(device, "");
      const { watchdogProblem } = await order({ web: deadline("web", LONG_MS) }, device);
      expect(watchdogProblem).toEqual(problem && expect.stringContaining(problem));
      expect(textOf("watchdog") !== "").toBe(problem === undefined);
    },
  );
});

it.skipIf(!isInstalled("cc") || !mayMount())(
  "pauses and destroys a domain of Xen, and feeds Xen's watchdog with one timer",
  async () => {
    const source = join(import.meta.dirname, "stand-in-xen.c");
    execFileSync("cc", ["-shared", "-fPIC", "-o", join(folder, "libxenctrl.so.0.1"), source]);
    const xl = join(folder, "xl");
    writeFileSync(xl, '#!/bin/sh\necho "xl $*" >>calls\n', { mode: 0o755 });
    const version = "/sys/hypervisor/version";
    const script = `mount -t tmpfs tmpfs /sys; mkdir -p ${version}; echo 0 >${version}/major; echo 1 >${version}/minor`;
    const within = ["unshare", "--mount", "sh", "-ec", `${script}; LD_LIBRARY_PATH=$PWD exec "$@"`, "sh"];
    const setDomains = (text: string): void => {
      writeFileSync(join(folder, "next"), text);
      renameSync(join(folder, "next"), join(folder, "domains"));
    };
    const inXen = (byte: string): GuestPlace => ({
      kind: "xen",
      uuid: byte.repeat(16),
      uuidFile: join(folder, byte),
      xl,
    });
    const wicks = { leased: deadline(inXen("aa"), LONG_MS), paused: deadline(inXen("bb"), 0, true) };

    setDomains("3 0 aa\n4 8 bb\n5 0 cc\n");
    const first = await startFuse(within);
    expect((await order(wicks, "xen")).found).toEqual(["leased", "paused"]);
    await kill(first);
    await startFuse(within);
    await order(wicks, "xen");
    expect(textOf("calls")).toMatch(/^watchdog 0 5\n(watchdog 2 5\n)+$/);

    // The paused domain has been started again by hand, with the UUID in its settings.
    writeFileSync(join(folder, "bb"), "dddddddd-dddd-dddd-dddd-dddddddddddd");
    setDomains("3 0 aa\n5 0 cc\n9 0 dd\n");
    await sees("xl", () => textOf("calls").includes("xl destroy 9\n"));
    await order({}, "xen");
    const calls = new Set(textOf("calls").trim().split("\n"));
    expect([...calls].slice(2)).toEqual(["pause 9 0", "xl destroy 9", "watchdog 2 0"]);
  },
);
