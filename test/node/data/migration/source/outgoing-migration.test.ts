/** Tests what a source does and reports after the handover, when its link or its disks come back late. */

import { readdirSync, readlinkSync, renameSync, rmSync } from "node:fs";
import { expect, onTestFinished, test, vi } from "vitest";
import { type HostsOptions, type RunningHost, startHosts } from "../../data-hosts.ts";

const STALL_TIMEOUT_MS = 15_000;
const reconnectDelayMs = { min: 10, max: 10 };

test("a migration is reported as completed if the destination answers just before the caller's limit", async () => {
  const { alpha, beta } = await startHosts({
    settings: { migration: { reconnectDelayMs, stallTimeoutMs: STALL_TIMEOUT_MS } },
  });
  const id = await alpha.create();
  vi.useFakeTimers({ toFake: ["setTimeout", "clearTimeout"], shouldAdvanceTime: true });
  onTestFinished(() => void vi.useRealTimers());
  // The destination completes alone, so its first answer to the handover is `synchronised`.
  beta.process.steps.on = (step) => void (step === "destination-handover-received" && alpha.cutLinks());
  const { network } = alpha.process;
  const dial = network.dial.bind(network);
  network.dial = async (address, signal) => {
    const isHandedOver = alpha.parts.migrations.outgoing(id)?.state.phase === "handing-over";
    const [entry] = await beta.parts.metadata.journal.list();
    if (isHandedOver && entry?.record.phase !== "synchronised") throw new Error("no route");
    return dial(address, signal);
  };
  alpha.process.steps.on = (step) =>
    void (step === "source-resumed" && vi.advanceTimersByTime(STALL_TIMEOUT_MS));
  expect(await alpha.migrate(id, beta)).toMatchObject({ to: "beta" });
});

type Stage = { alpha: RunningHost; beta: RunningHost; id: string; path: string };

/** Hands a VM over whose second disk lacks blocks at beta. Then restarts alpha without that disk, which was at `path`. */
async function restartWithoutDisk(options: HostsOptions = {}): Promise<Stage> {
  const { alpha, beta } = await startHosts({ settings: { migration: { reconnectDelayMs } } });
  const id = await alpha.create({ vbds: ["root", "data"].map((name) => ({ name, sizeBytes: 1 << 20 })) });
  const { hypervisor } = alpha;
  const migrateOut = hypervisor.migrateOut.bind(hypervisor);
  hypervisor.migrateOut = async (domain) => {
    const memory = await migrateOut(domain);
    const freeze = (): Promise<void> =>
      alpha.write(id, { vbd: 1, block: 3, byte: 3, count: 250 }).then(() => memory.freeze());
    return { ...memory, freeze };
  };
  const reached = Promise.withResolvers<void>();
  alpha.process.steps.on = (step) => {
    if (step !== "source-resumed") return undefined;
    reached.resolve();
    return "kill";
  };
  const path = await alpha.pathOf(id, "data");
  alpha.migrate(id, beta).catch(() => undefined);
  await reached.promise;
  await alpha.kill();
  // As after a reboot: no guest, no note on its files, and storage that is not mounted yet.
  hypervisor.guests.clear();
  rmSync(alpha.parts.paths.guestFiles(id), { force: true });
  renameSync(path, `${path}.away`);
  await alpha.start(options);
  return { alpha, beta, id, path };
}

function descriptorsOf(path: string): number {
  const leadsThere = (fd: string): boolean => {
    try {
      return readlinkSync(`/proc/self/fd/${fd}`) === path;
    } catch {
      return false;
    }
  };
  return readdirSync("/proc/self/fd").filter(leadsThere).length;
}

test("a source that restarts before its disk is there says so, and sends the missing blocks later", async () => {
  const { alpha, beta, id, path } = await restartWithoutDisk();
  expect(alpha.parts.migrations.problemOf(id)).toMatch(/^alpha cannot open the VM's disks.*data/);
  renameSync(`${path}.away`, path);
  for (const { parts } of [alpha, beta])
    await expect.poll(() => parts.metadata.journal.list(), { interval: 5, timeout: 10_000 }).toEqual([]);
  expect((await beta.disk(id, "data")).equals(await alpha.disk(id, "data"))).toBe(true);
});

test("a source that waits for its disk answers `cancel`, holds no more files, and can be stopped", async () => {
  const { alpha, id } = await restartWithoutDisk({
    settings: { migration: { reconnectDelayMs, stallTimeoutMs: 300 } },
  });
  const root = await alpha.pathOf(id);
  const descriptors = descriptorsOf(root);
  await expect(alpha.parts.migrations.cancel(id, "a test")).rejects.toMatchObject({
    code: "MIGRATION_UNDECIDED",
    message: expect.stringContaining("cannot open the VM's disks"),
  });
  await alpha.stop();
  expect(descriptorsOf(root)).toBeLessThanOrEqual(descriptors);
});
