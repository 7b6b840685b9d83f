/**
 * Lets a `virsh backup-begin` that cannot work fail at its first step.
 *
 * If a backup fails after libvirt has added its target to QEMU, libvirt removes the target without holding its lock on
 * QEMU's monitor. Any other command at that moment crashes libvirtd. Our locks and our NBD server for bitmaps would
 * both cause such a late failure. So meanwhile we take the ids of the jobs with which libvirt would create a target.
 *
 * With `--reuse-external` libvirt creates none. For that, our commands also wait while a backup begins (status-file.ts).
 */

import { releaseJobIds, reserveId } from "./libvirt-jobs.ts";
import { ignoreRefusal, type QmpClient } from "./qmp-client.ts";

/** libvirt numbers the images that it opens or creates for a VM, and names its jobs after these numbers. */
export type NodeCounter = {
  lastNode(): number;
  /** Calls `onChange` when the number may have changed. Returns the function that stops this. */
  watch(onChange: () => void): () => void;
};

/** `diskCount`: each attempt at a backup uses up one number for each disk. */
export type BackupTargets = { counter: NodeCounter | undefined; diskCount: number };

/** For each QEMU whose backups are blocked: the function that unblocks them. */
const refusals = new WeakMap<QmpClient, () => Promise<void>>();

/** Refuses backups until `allowBackups`. Returns false if they were refused already. */
export async function refuseBackups(qmp: QmpClient, { counter, diskCount }: BackupTargets): Promise<boolean> {
  if (counter === undefined || refusals.has(qmp)) return false;
  const taken = new Set<string>();
  const takeNext = async (): Promise<void> => {
    for (const id of creationIds(counter.lastNode(), diskCount + 1).filter((one) => !taken.has(one))) {
      taken.add(id);
      // Ignore a refusal: libvirt creates that image right now.
      await reserveId(qmp, id).catch(ignoreRefusal);
    }
  };
  let taking = takeNext();
  const stopWatching = counter.watch(() => {
    // A failure means that the connection has closed.
    taking = taking.then(takeNext).catch(stopWatching);
  });
  const stopListening = qmp.onLoss(stopWatching);
  refusals.set(qmp, async () => {
    stopWatching();
    stopListening();
    await taking.catch(() => undefined);
  });
  await taking;
  return true;
}

export async function allowBackups(qmp: QmpClient): Promise<void> {
  const end = refusals.get(qmp);
  refusals.delete(qmp);
  await end?.();
  await releaseJobIds(qmp, (id) => id.startsWith("create-"));
}

/** Refuses backups at least while `work` runs. */
export async function withoutBackups<Result>(
  qmp: QmpClient,
  targets: BackupTargets,
  work: () => Promise<Result>,
): Promise<Result> {
  const hasBegun = await refuseBackups(qmp, targets);
  try {
    return await work();
  } finally {
    if (hasBegun) await allowBackups(qmp);
  }
}

/** Returns the job ids for the `count` images after number `last`: `format` for a qcow2 image, `storage` for a raw one. */
function creationIds(last: number, count: number): string[] {
  const numbers = Array.from({ length: count }, (_, index) => last + 1 + index);
  return numbers.flatMap((number) => [`create-libvirt-${number}-format`, `create-libvirt-${number}-storage`]);
}
