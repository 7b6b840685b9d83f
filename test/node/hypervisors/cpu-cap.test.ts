/** Tests the caps on vCPUs: the kernel's on a real thread, and libvirt's and Xen's against stand-ins. */

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { beforeEach, describe, expect, it, onTestFinished } from "vitest";
import { quotaFor } from "../../../node/hypervisors/cpu-quota.ts";
import { libvirtCpuCap, withoutCap } from "../../../node/hypervisors/libvirt/cpu-cap.ts";
import { Libvirt } from "../../../node/hypervisors/libvirt/libvirt.ts";
import { LibvirtError } from "../../../node/hypervisors/libvirt/libvirt-error.ts";
import { readDomainRef } from "../../../node/hypervisors/libvirt/rpc-protocol.ts";
import * as xdr from "../../../node/hypervisors/libvirt/xdr.ts";
import {
  capThreads,
  threadGroupOf,
  uncapScript,
  uncapThreads,
} from "../../../node/hypervisors/thread-cgroup.ts";
import { xenCpuCap } from "../../../node/hypervisors/xen/cpu-cap.ts";
import { Xl } from "../../../node/hypervisors/xen/xl.ts";
import { childrenOf } from "../../../testnet/harness/processes.ts";
import { until } from "../../../testnet/harness/waiting.ts";
import { mayCapThreads } from "./capped-threads.ts";
import { StandInLibvirt } from "./libvirt/stand-in-libvirt.ts";

const ID = "6f9619ff-8b86-4d01-b42d-00c04fc964ff";
const WISH = { cores: 0.05, gapMsMax: 500 };

let runDir: string;
beforeEach(() => {
  runDir = mkdtempSync(join(tmpdir(), "sojourn-cap-"));
  mkdirSync(join(runDir, ID));
  return () => rmSync(runDir, { recursive: true, force: true });
});

/** Returns the shells that this process has started to lift caps. */
function guards(): number[] {
  const commandOf = (pid: number): string =>
    existsSync(`/proc/${pid}`) ? readFileSync(`/proc/${pid}/cmdline`, "utf8") : "";
  return childrenOf(process.pid).filter((pid) => commandOf(pid).includes("sojourn-cap-guard"));
}

it.each([
  { cores: 2.5, gapMsMax: 500, quotaUs: 250_000, periodUs: 100_000 },
  { cores: 0.004, gapMsMax: 500, quotaUs: 1_000, periodUs: 250_000 },
  { cores: 0.0001, gapMsMax: 500, quotaUs: 1_000, periodUs: 500_000 },
  { cores: 0.001, gapMsMax: 40, quotaUs: 1_000, periodUs: 40_000 },
  { cores: 0.0001, gapMsMax: 60_000, quotaUs: 1_000, periodUs: 1_000_000 },
])("$cores cores with gaps of $gapMsMax ms are $quotaUs µs in $periodUs", ({ cores, gapMsMax, ...quota }) => {
  expect(quotaFor({ cores, gapMsMax })).toEqual(quota);
});

it.skipIf(!mayCapThreads()).each(["daemon", "shell"])(
  "the kernel throttles a capped thread until the %s lifts the cap",
  async (who) => {
    const child = spawn("sh", ["-c", "read _; while :; do :; done"], { stdio: ["pipe", "ignore", "ignore"] });
    await once(child, "spawn");
    const pid = child.pid!;
    const group = await threadGroupOf(pid, { name: "capped", threads: [pid] });
    onTestFinished(async () => {
      child.kill("SIGKILL");
      await uncapThreads(group);
    });
    const cgroups = (): string => readFileSync(`/proc/${pid}/cgroup`, "utf8");
    const before = cgroups();
    await capThreads(group, { quotaUs: 2_000, periodUs: 20_000 });
    await capThreads(group, { quotaUs: 1_000, periodUs: 30_000 });
    child.stdin.end();
    await until(
      "it is throttled",
      async () =>
        /nr_throttled [1-9]/.test(readFileSync(join(group.folder, "cpu.stat"), "utf8")) || undefined,
    );
    const { script, values } = uncapScript(group);
    if (who === "shell") execFileSync("sh", ["-c", script, "sh", ...values]);
    else await uncapThreads(group);
    expect([cgroups(), existsSync(group.folder)]).toEqual([before, false]);
  },
);

describe("a Xen guest with a cap of its own", () => {
  const capOf = (): number => Number(readFileSync(join(runDir, "cap"), "utf8"));
  const newCap = (): ReturnType<typeof xenCpuCap> => {
    const command = join(runDir, "xl");
    return xenCpuCap({ xl: new Xl(command), command, runDir });
  };

  beforeEach(() => {
    writeFileSync(join(runDir, "cap"), "80");
    const program = `#!/bin/sh
      cd ${runDir}
      case "$*" in
        "list -v") echo "web 7 256 2 -b---- 3.1 ${ID} - -";;
        "sched-credit -d 7") printf 'Name ID Weight Cap\\nweb 7 256 %s\\n' "$(cat cap)";;
        "sched-credit -d 7 -c "*) echo "$5" >cap.new; mv cap.new cap;;
        *) exit 1;;
      esac`;
    writeFileSync(join(runDir, "xl"), program, { mode: 0o755 });
  });

  it("is capped in whole per cent, and gets its own cap back", async () => {
    const cap = newCap();
    expect([await cap.set(ID, WISH), capOf()]).toEqual([0.05, 5]);
    expect([await cap.set(ID, { ...WISH, cores: 0.001 }), capOf()]).toEqual([0.01, 1]);
    expect([await cap.without(ID, async () => capOf()), capOf()]).toEqual([80, 1]);
    await cap.lift(ID);
    expect([capOf(), existsSync(join(runDir, ID, "cpu-cap.json"))]).toEqual([80, false]);
    await until("the guard has ended", async () => guards().length === 0 || undefined);
  });

  it("gets its own cap back from the guard if that is told to end", async () => {
    await newCap().set(ID, WISH);
    const guard = await until("the guard runs", () => guards()[0]);
    // It must catch SIGTERM, and sleep in `read`: a signal between these two steps would not wake it.
    const isWaiting = /State:\s*S.*SigCgt:\s*\w*[4-7c-f]\w{3}\n/s;
    await until("it waits", () => isWaiting.test(readFileSync(`/proc/${guard}/status`, "utf8")) || undefined);
    process.kill(guard, "SIGTERM");
    await until("the cap is lifted", async () => capOf() === 80 || undefined);
  });

  it("gets its own cap back from the next daemon if the guard was killed too", async () => {
    await newCap().set(ID, WISH);
    for (const guard of guards()) process.kill(guard, "SIGKILL");
    await newCap().lift(ID);
    expect(capOf()).toBe(80);
  });
});

describe("libvirt", () => {
  const machine = (tune: string): string =>
    `<domain><name>web</name>${tune && `<cputune>${tune}</cputune>`}</domain>`;

  it("gets a quota for each vCPU of the running guest only, and then the VM's own again", async () => {
    const server = new StandInLibvirt(runDir);
    const libvirt = new Libvirt(runDir);
    onTestFinished(() => {
      libvirt.close();
      server.stop();
    });
    const told: unknown[] = [];
    const vcpu = [xdr.int(0), xdr.int(1), xdr.hyper(5e9), xdr.int(0)];
    server.handlers.DOMAIN_GET_VCPUS = () => [xdr.int(2), ...vcpu, ...vcpu, xdr.int(0)];
    server.handlers.DOMAIN_GET_XML_DESC = () => [xdr.string(machine("<quota>70000</quota>"))];
    server.handlers.DOMAIN_SET_SCHEDULER_PARAMETERS_FLAGS = (values) => {
      readDomainRef(values);
      const parameters = values.array((reader) => `${reader.string()} ${reader.int()} ${reader.hyper()}`);
      told.push([...parameters, values.int()]);
      return [];
    };
    const cap = libvirtCpuCap({ libvirt, runDir, socketFolder: runDir, uuidOf: async () => ID });
    expect(await cap.set(ID, WISH)).toBe(0.05);
    await cap.lift(ID);
    expect(told).toEqual([
      ["vcpu_quota 3 2500", "vcpu_period 4 100000", 1],
      ["vcpu_quota 3 70000", "vcpu_period 4 100000", 1],
    ]);
  });

  it("lifts the cap with the largest quota if libvirt refuses a negative one, as version 8 does", async () => {
    const server = new StandInLibvirt(runDir);
    const libvirt = new Libvirt(runDir);
    onTestFinished(() => {
      libvirt.close();
      server.stop();
    });
    const quotas: unknown[] = [];
    server.handlers.DOMAIN_GET_VCPUS = () => [
      ...[1, 0, 1].map(xdr.int),
      xdr.hyper(5e9),
      xdr.int(0),
      xdr.int(0),
    ];
    server.handlers.DOMAIN_GET_XML_DESC = () => [xdr.string(machine(""))];
    server.handlers.DOMAIN_SET_SCHEDULER_PARAMETERS_FLAGS = (values) => {
      readDomainRef(values);
      const [quota] = values.array((reader) => reader.string() && reader.int() && reader.hyper());
      if (Number(quota) < 0 || Number(quota) >= 2 ** 44)
        throw new LibvirtError("Invalid value '-1' for 'cpu.max'", 38);
      quotas.push(quota);
      return [];
    };
    const cap = libvirtCpuCap({ libvirt, runDir, socketFolder: runDir, uuidOf: async () => ID });
    await cap.set(ID, WISH);
    await cap.lift(ID);
    expect(quotas).toEqual([5000, 17_592_186_044_415]);
  });

  const CAPPED = "<period>500000</period><quota>1000</quota>";
  const LIFTED = "<period>100000</period><quota>-1</quota>";
  it.each([
    { what: "a cap", now: CAPPED, note: {}, travels: "" },
    { what: "a cap over its own", now: CAPPED, note: { quota: 70_000 }, travels: "<quota>70000</quota>" },
    {
      what: "a cap beside other settings",
      now: `<shares>5</shares>${CAPPED}`,
      note: {},
      travels: "<shares>5</shares>",
    },
    { what: "a second cap", now: CAPPED, note: { period: 100_000, quota: -1 }, travels: "" },
    { what: "a cap that libvirt 8 lifted", now: "<quota>17592186044415</quota>", travels: "" },
    { what: "a lifted cap", now: LIFTED, travels: "" },
    { what: "defaults that its definition names", now: LIFTED, defined: LIFTED, travels: LIFTED },
    { what: "its operator's quota", now: CAPPED, travels: CAPPED },
  ])("the travelling XML of a machine with $what", ({ now, note, defined = "", travels }) => {
    const facts = { definition: machine(defined), note: note && { uuid: ID, vcpus: 1, ...note } };
    expect(withoutCap(machine(now), facts)).toBe(machine(travels));
  });
});
