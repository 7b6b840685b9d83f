/** Tests leases with a real fuse and real guests. The tests play the control process. */

import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { Readable } from "node:stream";
import { finished } from "node:stream/promises";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { parseConfig } from "../../../../node/config/config.ts";
import { hostPaths } from "../../../../node/config/host-paths.ts";
import { fencingFolder } from "../../../../node/data/leases/fencing-launch.ts";
import { Leases, type LeasesDeps } from "../../../../node/data/leases/leases.ts";
import { writeExtensions } from "../../../../node/fencing/extensions.ts";
import { readSaved } from "../../../../node/fencing/orders.ts";
import { DomainFolder } from "../../../../node/hypervisors/domain-folder.ts";
import type { DomainSpec, Hypervisor } from "../../../../node/hypervisors/hypervisor.ts";
import { QemuHypervisor } from "../../../../node/hypervisors/qemu/qemu-hypervisor.ts";
import { QmpConnections } from "../../../../node/hypervisors/qmp/qmp-connections.ts";
import type { FailoverCandidate, Lease } from "../../../../node/ipc/lease-side.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { startTimeOf } from "../../../../node/system/process-start.ts";
import { uptimeMs } from "../../../../node/system/uptime.ts";
import { WasmHypervisor } from "../../../../node/test-guest/wasm-hypervisor.ts";
import { until } from "../../../../testnet/harness/waiting.ts";
import { fusesOf, removeFuse } from "../../../../testnet/labs/failover/fuses.ts";
import {
  bootSector,
  HAS_ASSEMBLER,
  QEMU_EXECUTABLE,
  SECTOR_GUEST_MEMORY_BYTES,
} from "../../hypervisors/qemu/sector-guest.ts";
import { type NbdVbds, serveVbds } from "../../test-guest/nbd-vbds.ts";

const MIB = 1 << 20;
const ID = "6f9619ff-8b86-4d01-b42d-00c04fc964ff";
const LONG_MS = 600_000;

let vbds: NbdVbds;
let folder: string;
let kind: string;
let spec: DomainSpec;
let domain: FailoverCandidate;
/** The hypervisor without leases, as an operator reaches it. */
let bare: Hypervisor;
let leases: Leases;
let hypervisor: Hypervisor;

async function prepare(wanted: "wasm" | "qemu"): Promise<void> {
  kind = wanted;
  vbds = await serveVbds([4 * MIB, MIB + 512]);
  folder = fencingFolder(vbds.dir);
  const { runDir } = hostPaths(vbds.dir);
  if (kind === "wasm") {
    const config = JSON.stringify({ fillBytes: MIB, touchedMemoryBytes: MIB });
    spec = { id: ID, name: "web", memoryBytes: 16 * MIB, config, vbds: vbds.vbds };
    bare = new WasmHypervisor({ runDir });
  } else {
    await vbds.stores[0]!.write(0, await bootSector());
    spec = { id: ID, name: "web", memoryBytes: SECTOR_GUEST_MEMORY_BYTES, config: "{}", vbds: vbds.vbds };
    const host = { executable: QEMU_EXECUTABLE!, kernelFolder: vbds.dir, extraArguments: false };
    const deps = { runDir, qmp: new QmpConnections(), guestSockets: vbds.guestSockets };
    bare = new QemuHypervisor({ ...deps, host: { ...host, acceleration: "tcg" } });
  }
  domain = { ...spec, hypervisor: kind };
  open();
}

/** Does what a new data process does. */
function open(deps: Partial<LeasesDeps> = {}, restart = {}): void {
  leases?.stop();
  leases = new Leases({
    paths: hostPaths(vbds.dir),
    config: parseConfig({ restart }, "a test"),
    log: NO_LOG,
    hypervisors: new Map([[kind, bare]]),
    ownGeneration: async () => 1,
    isMoving: () => false,
    cancelMigration: () => false,
    refuseLeaving: () => {},
    changed: () => {},
    ended: () => {},
    keepAway: async () => {},
    ...deps,
  });
  leases.vbdsAreOpen();
  hypervisor = leases.hypervisors.get(kind)!;
}

afterEach(async () => {
  leases.stop();
  await removeFuse(folder);
  await bare.destroy(ID);
  await vbds.close();
});

function lease(suspendInMs: number, endInMs = LONG_MS): Lease & { domain: string } {
  return { domain: ID, suspendAtMs: uptimeMs() + suspendInMs, endAtMs: uptimeMs() + endInMs };
}

function sees(what: string, holds: () => unknown): Promise<unknown> {
  return until(what, async () => (await holds()) || undefined, { timeoutMs: 30_000 });
}

const works = (): Promise<void> => vbds.stores[0]!.further(5);
const isSuspended = async (): Promise<boolean> => (await bare.status(ID)).state === "suspended";
const deadline = (): ReturnType<typeof readSaved>["order"]["wicks"][string] | undefined =>
  readSaved(folder).order.wicks[ID];

async function guestPid(): Promise<number> {
  return (await new DomainFolder({ runDir: hostPaths(vbds.dir).runDir, id: ID }).process())!.pid;
}

async function runGuarded(): Promise<number> {
  await hypervisor.start(spec);
  await leases.guard(domain, lease(LONG_MS));
  return guestPid();
}

async function holdGuest(): Promise<void> {
  await leases.renew([lease(0)]);
  await sees("the fencing process knows of the suspension", () => deadline()?.isStill);
  await leases.renew([lease(0, 0)]);
}

const KINDS = ["wasm", ...(QEMU_EXECUTABLE !== undefined && HAS_ASSEMBLER ? ["qemu"] : [])] as const;

describe.each(KINDS)("a guarded guest of %s", (each) => {
  beforeEach(() => prepare(each as "wasm" | "qemu"));

  it("is suspended when its lease runs out, is spared by the fuse, and goes on with the next lease", async () => {
    const pid = await runGuarded();
    await holdGuest();
    await sees("the end of the lease", () => uptimeMs() > deadline()!.endAtMs + 300);
    expect(await isSuspended()).toBe(true);
    await hypervisor.resume(ID);
    expect(await isSuspended()).toBe(true);
    await expect(hypervisor.migrateOut(ID)).rejects.toThrow("no failover lease");
    await bare.resume(ID);
    await sees("a guest that was resumed by hand is suspended again", isSuspended);

    // The next data process learns from the fuse that the guest is held.
    open();
    expect(await leases.renew([])).toMatchObject([{ domain: ID, isHeld: true, wasEnded: false }]);
    await leases.renew([lease(LONG_MS)]);
    await works();
    expect(await guestPid()).toBe(pid);
  });

  it("is ended by the fuse when no daemon suspends it, and boots again only with a lease", async () => {
    const pid = await runGuarded();
    const last = lease(1_500, 1_500);
    await leases.renew([last]);
    leases.stop();
    await sees("the guest's end", () => startTimeOf(pid) === undefined);
    expect(uptimeMs()).toBeGreaterThanOrEqual(last.endAtMs);
    open();
    await sees("its state", async () => (await hypervisor.status(ID)).detail?.includes("lease had expired"));
    await expect(hypervisor.start(spec)).rejects.toMatchObject({ code: "NO_LEASE" });
    await leases.guard(domain, lease(LONG_MS));
    await hypervisor.start(spec);
    await works();
    expect(await leases.renew([])).toMatchObject([{ isHeld: false, wasEnded: false }]);
  });

  it("does not count as suspended while the end of its memory stream could resume it", async () => {
    let cancels = 0;
    open({ cancelMigration: () => ++cancels < 0 });
    await runGuarded();
    const memory = await hypervisor.migrateOut(ID);
    const read = finished(Readable.from(memory.stream).resume()).catch(() => undefined);
    await memory.freeze();
    await leases.renew([lease(0)]);
    await sees("the migration is cancelled", () => cancels > 3);
    expect(deadline()?.isStill).toBe(false);
    await expect(memory.thaw()).rejects.toThrow("no failover lease");
    await memory.cancel({ mayRun: true });
    await hypervisor.resume(ID);
    await sees("the fencing process knows of the suspension", () => deadline()?.isStill);
    expect(await isSuspended()).toBe(true);
    await leases.renew([lease(LONG_MS)]);
    await Promise.all([works(), read]);
  });
});

describe("leases", () => {
  beforeEach(() => prepare("wasm"));

  it("there is a fuse only while a domain is guarded, and a held guest goes on when its guard ends", async () => {
    await hypervisor.start(spec);
    expect(existsSync(folder)).toBe(false);
    await leases.guard(domain, lease(LONG_MS));
    expect(fusesOf(folder)).toHaveLength(1);
    expect(await leases.forget(ID)).toBe(false);
    await holdGuest();
    await leases.unguard(ID);
    await works();
    await sees("the fencing process's end", () => fusesOf(folder).length === 0);
    open();
    expect(await leases.renew([])).toEqual([]);
  });

  it("a lease that the fuse has not acknowledged lets nothing run; a guest that cannot be suspended then is ended", async () => {
    const pid = await runGuarded();
    await leases.renew([lease(2_000)]);
    const [fuse] = fusesOf(folder);
    process.kill(fuse!, "SIGSTOP");
    await leases.renew([lease(LONG_MS)]);
    await sees("the suspension", isSuspended);
    await sees("the problem", async () => (await leases.renew([lease(LONG_MS)]))[0]!.problem);
    expect(await isSuspended()).toBe(true);
    process.kill(fuse!, "SIGCONT");
    await works();

    process.kill(fuse!, "SIGSTOP");
    process.kill(pid, "SIGSTOP");
    await leases.renew([lease(0, 0)]);
    await sees("the guest's end", () => startTimeOf(pid) === undefined);
  });

  it("a guest runs on while the control process extends its lease, and is ended when that is over", async () => {
    const pid = await runGuarded();
    writeExtensions(folder, { [ID]: lease(LONG_MS) });
    await leases.renew([lease(0, 0)]);
    await sees("the end of the lease", () => uptimeMs() > deadline()!.endAtMs + 300);
    await works();
    leases.stop();
    writeExtensions(folder, { [ID]: lease(0, 0) });
    await sees("the guest's end", () => startTimeOf(pid) === undefined);
  });

  it("a killed fuse is replaced, and after a reboot the domain is still guarded", async () => {
    await runGuarded();
    const [fuse] = fusesOf(folder);
    process.kill(fuse!, "SIGKILL");
    const next = lease(2 * LONG_MS, 2 * LONG_MS);
    await leases.guard(domain, next);
    expect(deadline()?.endAtMs).toBe(next.endAtMs);

    leases.stop();
    await bare.destroy(ID);
    const saved = join(folder, "saved.json");
    const before = readFileSync(saved, "utf8");
    process.kill(fusesOf(folder)[0]!, "SIGKILL");
    writeFileSync(saved, before.replace(/"bootId":"[^"]+"/, '"bootId":"an earlier boot"'));
    open();
    await expect(hypervisor.start(spec)).rejects.toMatchObject({ code: "NO_LEASE" });
    await leases.guard(domain, lease(LONG_MS));
  });

  it("a lease resumes neither a guest that the operator has paused, nor one that is another host's now", async () => {
    await runGuarded();
    await bare.suspend(ID);
    await holdGuest();
    expect(await leases.renew([lease(LONG_MS)])).toMatchObject([{ isHeld: false }]);
    expect(await isSuspended()).toBe(true);

    await hypervisor.resume(ID);
    await holdGuest();
    open({ ownGeneration: async () => undefined });
    await sees("it is no longer held", async () => !(await leases.renew([lease(LONG_MS)]))[0]!.isHeld);
    expect(await isSuspended()).toBe(true);
    expect(await leases.forget(ID)).toBe(false);
    await hypervisor.destroy(ID);
    expect(await leases.forget(ID)).toBe(true);
  });

  it("refuses a domain whose guest the fuse cannot find, or a watchdog that is not there, and leaves the guest alone", async () => {
    await hypervisor.start(spec);
    const file = join(hostPaths(vbds.dir).runDir, ID, "process.json");
    const text = readFileSync(file, "utf8");
    writeFileSync(file, JSON.stringify({ pid: await guestPid(), startTime: "1" }));
    await expect(leases.guard(domain, lease(LONG_MS))).rejects.toThrow(
      "the fencing process does not find its guest",
    );
    writeFileSync(file, text);
    open({}, { watchdog: true, watchdogDevice: join(vbds.dir, "no-watchdog") });
    await expect(leases.guard(domain, lease(LONG_MS))).rejects.toThrow("restart.watchdog is set");
    expect(await leases.renew([])).toEqual([]);
    await works();
  });

  it("a VM whose failover is on keeps needing its lease on a host whose watchdog is unusable", async () => {
    const watchdogDevice = join(vbds.dir, "not-a-watchdog");
    writeFileSync(watchdogDevice, "");
    open({}, { watchdog: true, watchdogDevice });
    const refused = { code: "FUSE_FAILED" };
    await expect(leases.guard(domain, lease(LONG_MS))).rejects.toMatchObject(refused);
    expect(leases.has(ID)).toBe(false);

    await expect(leases.guard(domain, lease(LONG_MS), { isOn: true })).rejects.toMatchObject(refused);
    await hypervisor.start(spec);
    await holdGuest();
    expect(await isSuspended()).toBe(true);
  });
});
