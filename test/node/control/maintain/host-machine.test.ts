/** Runs real hooks through the wrapper. No test here calls `reboot` without a reboot hook. */

import { spawnSync } from "node:child_process";
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  readlinkSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { describe, expect, onTestFinished, test } from "vitest";
import { newFindings } from "../../../../node/control/maintain/doctor-check.ts";
import { HostMachine } from "../../../../node/control/maintain/host-machine.ts";
import { inhibitorsIn } from "../../../../node/control/maintain/inhibitors.ts";
import { guestNameIn, mayRunIn } from "../../../../node/control/maintain/running-guests.ts";
import { processesOf } from "../../../../testnet/harness/processes.ts";
import { until } from "../../../../testnet/harness/waiting.ts";
import { hookOfGuide } from "../../../../testnet/hosts/kvm/night-update.ts";

const TURN = { attempt: "first", run: "r" };

function hostWith(hooks: Record<string, string>) {
  const folder = mkdtempSync(join(tmpdir(), "sojourn hook-"));
  onTestFinished(() => rmSync(folder, { recursive: true }));
  for (const [name, text] of Object.entries(hooks))
    writeFileSync(join(folder, name), `#!/bin/sh\ncd '${folder}'\n${text}\n`, { mode: 0o755 });
  const machine = new HostMachine({ folder, hooksFolder: folder, hostName: "alpha" });
  const ended = async () => {
    await until("the end of all wrappers", () => processesOf(folder).length === 0 || undefined);
    return machine.hookState(TURN);
  };
  return { machine, ended, path: (name: string) => join(folder, name) };
}

describe("the maintain hook", () => {
  test("runs once, however often it is started, and asks for a reboot with a file", async () => {
    const { machine, ended, path } = hostWith({ maintain: 'cat >>seen; touch "$SOJOURN_REBOOT"' });
    await Promise.all([machine.startHook(TURN), machine.startHook(TURN)]);
    await ended();
    await machine.startHook(TURN);
    expect(await ended()).toEqual({ kind: "succeeded", wantsReboot: true });
    expect(JSON.parse(readFileSync(path("seen"), "utf8"))).toEqual({
      hook: "maintain",
      host: "alpha",
      run: "r",
    });
  });

  test("a failure names the exit code and the output, and asks for no reboot", async () => {
    const { machine, ended, path } = hostWith({
      maintain: 'touch "$SOJOURN_REBOOT"; echo no space >&2; exit 3',
    });
    await machine.startHook(TURN);
    const failure = {
      says: "its maintain hook ended with exit code 3",
      remedy: expect.stringContaining(path("first/output")),
    };
    expect(await ended()).toEqual({ kind: "failed", failure });
    expect(readFileSync(path("first/output"), "utf8")).toBe("no space\n");
  });

  test("a running hook is not forbidden, and a killed one has failed", async () => {
    const { machine, ended, path } = hostWith({ maintain: "sleep 60" });
    await machine.startHook(TURN);
    await machine.forbidHook(TURN);
    const pid = Number.parseInt(readlinkSync(path("first/started")), 10);
    const wait = { remedy: expect.stringContaining(`\`kill -- -${pid}\``) };
    expect(await machine.hookState(TURN)).toMatchObject({ kind: "running", wait });
    process.kill(-pid, "SIGTERM");
    expect(await ended()).toMatchObject({ failure: { says: "its maintain hook was killed" } });
  });

  test("a wrapper that comes after the end of the run starts nothing", async () => {
    const { machine, ended, path } = hostWith({ maintain: "touch seen" });
    mkdirSync(path("first"));
    await machine.forbidHook(TURN);
    await machine.startHook(TURN);
    await ended();
    expect(existsSync(path("seen"))).toBe(false);
  });

  test("the files of an earlier boot are understood", async () => {
    const { machine, path } = hostWith({});
    mkdirSync(path("first"));
    symlinkSync("1 1 an-earlier-boot", path("first/started"));
    writeFileSync(path("first/reboot"), "");
    expect(await machine.hookState(TURN)).toMatchObject({
      failure: { says: "its maintain hook was cut short by a reboot" },
    });
    writeFileSync(path("first/exit"), "0\n");
    expect(await machine.hookState(TURN)).toEqual({ kind: "succeeded", wantsReboot: false });
  });
});

test("outside sojourn.service, only a reboot hook lets a host reboot", async () => {
  expect(hostWith({}).machine.canReboot()).toBe(false);
  await expect(hostWith({ reboot: "echo no power switch >&2; exit 1" }).machine.reboot()).rejects.toThrow(
    "no power switch",
  );
});

test.for([
  ["ok a", "limited b", "b"],
  ["limited a", "missing b", "b"],
  ["limited a", "limited a,limited b", "b"],
  ["limited a", "limited b", ""],
  ["missing a", "limited b", ""],
])("doctor's finding `%s` becomes `%s`: new is `%s`", ([before, after, news]) => {
  const findings = (text = "") =>
    text.split(",").map((each) => ({ what: "QEMU", state: each.split(" ")[0]!, found: each.split(" ")[1]! }));
  expect(
    newFindings(findings(before), findings(after))
      .map(({ found }) => found)
      .join(),
  ).toBe(news);
});

test.for([
  ["/usr/bin/qemu-system-x86_64 -name guest=web,debug-threads=on", "web"],
  ["/usr/libexec/qemu-kvm -m 1G", "QEMU process 7"],
  ["/usr/bin/qemu-system-x86_64 -S -machine none,accel=kvm:tcg", undefined],
  ["/usr/bin/qemu-system-i386 -xen-domid 0 -name dom0", undefined],
  ["/usr/bin/qemu-system-x86_64 --version", undefined],
  ["/usr/bin/qemu-system-x86_64 -L help", undefined],
  ["/usr/bin/qemu-system-x86_64 -machine help", undefined],
  ["/usr/bin/qemu-system-x86_64 -sandbox on -cpu help", undefined],
  ["/usr/bin/qemu-system-x86_64 -name help", "help"],
  ["/usr/bin/qemu-system-x86_64 -hda help", "QEMU process 7"],
  ["qemu-img convert a b", undefined],
])("the guest of `%s` is %s", ([line, name]) => {
  expect(guestNameIn(line!.split(" "), "7")).toBe(name);
});

test("a process that has ended since it was listed is no guest", async () => {
  const network = readlinkSync("/proc/self/ns/net");
  expect(await mayRunIn(network, String(process.pid))).toBe(true);
  expect(await mayRunIn("net:[0]", String(process.pid))).toBe(false);
  expect(await mayRunIn(network, String(spawnSync("true").pid))).toBe(false);
});

test("after an update of Sojourn, a warning of a check that is new does not count", () => {
  const warning = { what: "sectors", state: "limited", found: "a" };
  const lack = { what: "QEMU", state: "missing", found: "b" };
  expect(newFindings([], [warning, lack])).toEqual([warning, lack]);
  expect(newFindings([], [warning, lack], { isUpdated: true })).toEqual([lack]);
  expect(newFindings([{ ...warning, state: "ok" }], [warning], { isUpdated: true })).toEqual([warning]);
});

test("left-over files are no new problem, but a lack of space is", () => {
  const files = { what: "left over", state: "limited", found: "files of web that no VM uses, 108KiB" };
  const space = { what: "space", state: "limited", found: "1MiB is free" };
  expect(newFindings([], [files, space])).toEqual([space]);
});

test("only a lock that blocks a shutdown inhibits the reboot", () => {
  const locks = [
    ["sleep:shutdown", "backup", "it writes a tape", "block", 0, 41],
    ["shutdown", "upgrades", "it finishes a package", "delay", 0, 42],
    ["sleep:idle", "player", "it plays", "block", 1000, 43],
  ];
  expect(inhibitorsIn(JSON.stringify({ type: "a(ssssuu)", data: [locks] }), "alpha")).toMatchObject([
    { says: "backup (process 41) inhibits the reboot: it writes a tape" },
  ]);
});

test("the KVM lab finds the guide's hook, which always asks for a reboot", () => {
  expect(hookOfGuide()).toMatch(/^#!\/bin\/sh -e\n.*--force-confold.*\ntouch "\$SOJOURN_REBOOT"\n$/s);
});
