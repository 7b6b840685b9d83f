/**
 * Gives a VM that is off the files and settings of a restore, in one commit of the journal.
 *
 * The restore counts as writes of the present generation: each block that it changes is added to the disk's log of
 * written blocks. So the copies on other hosts stay as useful as before, and get just these blocks.
 */

import { randomBytes } from "node:crypto";
import { rm } from "node:fs/promises";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../protocol/units.ts";
import { unsavedDisks, withUnsavedDisks } from "../../../protocol/unsaved-disks.ts";
import { syncPath } from "../../../storage/blocks/layer-file.ts";
import { FdByteFile } from "../../../storage/files/byte-file.ts";
import type { Reserve } from "../../../storage/files/free-space.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import { DirtyLog } from "../../../storage/logs/dirty-log.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { NodeError } from "../../errors/errors.ts";
import type { FaultPoints } from "../../errors/fault-points.ts";
import { readImage } from "../../formats/backup/image-blocks.ts";
import { hasEnded } from "../../hypervisors/hypervisor.ts";
import { traitsOf } from "../../hypervisors/kinds.ts";
import { closing } from "../../system/closing.ts";
import { openCopy } from "../attachment/copy-attachment.ts";
import { enlarge } from "../domains/changes/resize-vbd.ts";
import type { PurgeDeps } from "../domains/copies/purge.ts";
import { qcow2SizeOf } from "../domains/disks/qcow2-vbds.ts";
import { rearrangedLog } from "../domains/disks/stored-log.ts";
import { changeOf } from "../domains/disks/vbd-identity.ts";
import { differences } from "./differences.ts";
import { type PendingRestore, pendingOf } from "./pending-restores.ts";
import { prepareReplaced, replacedFolder, sumReplaced } from "./replaced-states.ts";
import { type Plan, type PlanDeps, type PlannedDisk, surveyed } from "./restore-plan.ts";

export type SwitchDeps = PlanDeps & PurgeDeps & { faults: FaultPoints };

/** `note` stores the restore's state durably. It is called before the commit. */
type Switch = { plan: Plan; reserves: readonly Reserve[]; note(pending: PendingRestore): Promise<void> };

/** Stores a new VM. The caller holds its lock, and settles the pending restore afterwards. Throws DOMAIN_EXISTS. */
export async function commitNew(deps: SwitchDeps, { plan, note }: Switch): Promise<void> {
  const { metadata, domains } = deps;
  const vbds = plan.disks.map((disk) => stagedVbd(plan, disk, undefined));
  const config = traitsOf(plan.record.hypervisor).withNewGenerationId(plan.record.config);
  const record = { ...plan.record, config, vbds: vbds.map(({ name, sizeBytes }) => ({ name, sizeBytes })) };
  const namesake = await metadata.domains.find(record.name);
  if (namesake?.name === record.name && namesake.state !== "gone")
    throw new NodeError("DOMAIN_EXISTS", { name: record.name, domain: namesake.id });
  await domains.vbds.startGeneration(record, vbds);
  await note({
    ...pendingOf(plan),
    switching: { tokens: vbds.map(({ exportToken }) => exportToken), renames: [] },
  });
  await metadata.journal.commit({ domain: record, vbds });
}

/**
 * Replaces the VM's disks and settings. The caller holds the VM's lock, no migration needs the VM, and the caller
 * settles the pending restore afterwards. Returns the disks whose contents the replaced state lacks.
 */
export async function commitOver(deps: SwitchDeps, { plan, reserves, note }: Switch): Promise<string[]> {
  const { metadata, domains, paths, clock, faults } = deps;
  const { record: before, vbds: present } = await closedAsPlanned(deps, plan);
  const missing = present.filter(({ path }) => !isPresent(path)).map(({ name }) => name);
  const unkept = [...new Set([...unsavedDisks(before), ...missing])];
  // A replica may have the only copy of a missing disk.
  if (missing.length > 0) await domains.vbds.onForeignWrite(before);
  const renames = await prepareReplaced(deps, {
    plan,
    record: { ...before, config: withUnsavedDisks(before.config, unkept) },
    vbds: present,
    reserves,
    atMs: clock.wallMs(),
  });
  const replaced = replacedFolder(paths, before.id, plan.stamp);
  const vbds: VbdRecord[] = [];
  for (const disk of plan.disks) {
    const old = disk.present && present.find(({ name }) => name === disk.name);
    if (old !== undefined && disk.format === "raw" && sizeOfPath(disk.staged) < old.sizeBytes)
      enlarge(disk.staged, old.sizeBytes);
    const vbd = stagedVbd(plan, disk, old);
    await logWrites(deps, before, vbd, old && (await changedBlocks(old, disk, replaced)));
    vbds.push(vbd);
  }
  const formerNames = plan.disks.map((disk) => disk.present?.name);
  for (const { name, index } of plan.untouched.toSorted((a, b) => a.index - b.index)) {
    const vbd = present.find((each) => each.name === name)!;
    // The restore renews the disk's fingerprint, which would hide another program's write.
    if ((await changeOf(vbd)) !== undefined) await logWrites(deps, before, vbd);
    vbds.splice(index, 0, vbd);
    formerNames.splice(index, 0, name);
  }
  const { memoryBytes, config: settings } = plan.keepsSettings ? before : plan.record;
  const config = traitsOf(before.hypervisor).withNewGenerationId(settings);
  const shapes = vbds.map(({ name, sizeBytes }) => ({ name, sizeBytes }));
  const after: DomainRecord = { ...before, memoryBytes, config, vbds: shapes, state: "stopped" };
  const removed = present.filter((old) => vbds.every(({ name }) => name !== old.name));
  const log = { domain: before.id, entries: await rearrangedLog(metadata, { before, after, formerNames }) };
  const sums = await domains.vbds.sums.carried(before.id, new Map(vbds.map((vbd) => [vbd.name, vbd])));

  // The operator has asked to replace what these paths hold now. After a crash, they may hold something else.
  const places = [
    ...renames.map(({ from }) => from),
    ...plan.disks.flatMap(({ isFixed, place }) => (isFixed ? place : [])),
  ];
  await domains.vbds.gate.accept(places.map((path) => ({ domain: before.id, name: "", path })));
  await note({
    ...pendingOf(plan),
    switching: { tokens: vbds.map(({ exportToken }) => exportToken), renames },
  });
  const hypervisor = domains.hypervisor(before.hypervisor);
  // From here on, libvirt cannot start the VM. It may have started it just before, though.
  await hypervisor.manager?.resting.leaves(domains.vbds.spec(before, present));
  await refuseUnlessEnded(deps, before);
  await faults.point("restore-before-commit");
  await metadata.journal.commit({ domain: after, vbds, vbdsRemoved: removed, log, sums });
  await faults.point("restore-committed");
  // Ignore the error: the restore is decided, and a later disk of this name gets a new log.
  for (const { name } of removed)
    for (const file of [paths.dirtyLog(before.id, name), paths.sums(before.id, name)])
      await rm(file).catch(() => undefined);
  return unkept;
}

/** Closes the VM's disks. Throws if the VM runs, or has other disks than when the restore was planned. */
async function closedAsPlanned(
  deps: SwitchDeps,
  plan: Plan,
): Promise<{ record: DomainRecord; vbds: VbdRecord[] }> {
  const { domains } = deps;
  const known = await domains.mine(plan.record.id);
  await refuseUnlessEnded(deps, known);
  const hypervisor = domains.hypervisor(known.hypervisor);
  if (domains.vbds.attachment(known.id) !== undefined) {
    await domains.closeLeft(known);
    // End the guest's process, which may still have the files open.
    await hypervisor.destroy(known.id);
  }
  const record = await surveyed(deps, await domains.fitIfPossible(known));
  const vbds = await domains.vbds.vbdsOf(record);
  const places = (all: readonly VbdRecord[]): string =>
    JSON.stringify(all.map(({ name, path }) => [name, path]));
  if (record.generation !== plan.record.generation || places(vbds) !== places(plan.before!.vbds))
    throw new Error("the VM has migrated, or its disks have changed, during the restore");
  for (const vbd of vbds) await domains.vbds.gate.refuseUsed(vbd);
  return { record, vbds };
}

async function refuseUnlessEnded({ domains }: SwitchDeps, { id, hypervisor }: DomainRecord): Promise<void> {
  const status = await domains.hypervisor(hypervisor).status(id);
  if (!hasEnded(status)) throw new Error("the VM is not off, or its hypervisor cannot confirm that");
}

/** Returns a restored disk's record. An existing disk keeps its size: `HostDomains.fit` detects growth later. */
function stagedVbd(
  { record }: Plan,
  { name, staged, format, layer }: PlannedDisk,
  old: VbdRecord | undefined,
): VbdRecord {
  const sizeBytes =
    old?.sizeBytes ?? (format === "qcow2" ? qcow2SizeOf(staged, 0, layer) : sizeOfPath(staged));
  const exportToken = randomBytes(16).toString("hex");
  return {
    domain: record.id,
    name,
    path: staged,
    sizeBytes,
    exportToken,
    ...(old?.kept && { kept: old.kept }),
  };
}

/** Returns undefined if the present disk cannot be read, or its log may lack writes of another program. */
async function changedBlocks(
  old: VbdRecord,
  { staged, format }: PlannedDisk,
  replaced: string,
): Promise<BlockBitmap | undefined> {
  const compare = closing(async (later) => {
    if ((await changeOf(old)) !== undefined) return undefined;
    const present = later(openCopy({ ...old, ...(format === "qcow2" && { isQcow2: true }) }));
    const blocks = new BlockBitmap(blockCountOf(old.sizeBytes));
    const restored = later(readImage(staged, old.sizeBytes));
    await sumReplaced(replaced, old, async (take) => {
      for await (const { offset, contents } of differences(present, restored, take))
        blocks.addRange(offset / BLOCK_SIZE_BYTES, blockCountOf(contents.length));
      // Sync the disk, or a power loss could drop writes that its checksums already include.
      await syncPath(old.path);
    });
    return blocks;
  });
  return compare.catch(() => undefined);
}

/** Adds the blocks to the disk's log of written blocks. Without `blocks`, every block counts as written. */
async function logWrites(
  { paths, domains }: SwitchDeps,
  { id, generation }: DomainRecord,
  { name, sizeBytes }: VbdRecord,
  blocks?: BlockBitmap,
): Promise<void> {
  const path = paths.dirtyLog(id, name);
  const options = { generation, bootId: domains.vbds.bootId, blockCount: blockCountOf(sizeBytes) };
  const file = isPresent(path) ? FdByteFile.open(path) : FdByteFile.create(path);
  const opened = blocks && (await DirtyLog.open(file, options));
  const log = opened?.trusted
    ? opened.log
    : await DirtyLog.create(file, options, BlockBitmap.full(options.blockCount));
  try {
    if (opened?.trusted) await log.add(blocks!);
  } finally {
    await log.close({ clean: true });
  }
}
