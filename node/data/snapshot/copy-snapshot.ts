/**
 * Makes a target equal to one snapshot of a VM's disks (POINTS.md §22.12):
 *
 *    passes: harvest, then copy ──▶ take the snapshot ──▶ copy the rest to a spool file ──▶ send that file
 *                                   └──────────────────── NBD mode ───────────────────┘
 *
 * Without a `PassReader`, the guest is in NBD mode all the time, and the rest goes straight to the target. If the guest has
 * written nothing since the target's last snapshot, it needs no NBD mode at all.
 */

import { randomUUID } from "node:crypto";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { PassReader } from "../attachment/pass-reader.ts";
import { bytesOf } from "../transfer/block-sets.ts";
import { type CopySource, type CopyTarget, copyBlocks } from "../transfer/copy.ts";
import type { Disks } from "./disks.ts";
import { PassPlan } from "./pass-plan.ts";
import { Spool } from "./spool.ts";
import { type SnapshotDeps, type SnapshotFacts, type SnapshotRequest, takeSnapshot } from "./take.ts";
import { addTo, type WriteTracker } from "./write-tracking.ts";

/** A target lacks `blocks`, and all that `writes` has tracked. `lastRest`: the blocks of its last snapshot. */
export type Lacking = {
  blocks: readonly BlockBitmap[];
  writes: WriteTracker;
  lastRest?: readonly BlockBitmap[];
  /** True if the target has all of its last snapshot, and no block of a later pass. */
  isAtSnapshot?: boolean;
};

export type CopyRequest = SnapshotRequest & {
  /** Updated as blocks arrive, so that a later attempt continues from there. */
  lacking: Lacking;
  target: CopyTarget;
  /** From `Disks.read`. */
  reader?: PassReader | undefined;
  /** While the target lacks more than this, blocks are copied before the snapshot. */
  snapshotBytesMax: number;
  /** Copy once before the snapshot in any case, so that the snapshot is as recent as possible. */
  isLate?: boolean;
};

/** Returns the facts of the snapshot. Call this within `disks.read` or `disks.hold`. */
export async function copySnapshot(
  deps: SnapshotDeps,
  disks: Disks,
  asked: CopyRequest,
): Promise<SnapshotFacts> {
  const facts = (await repeatSnapshot(deps, disks, asked)) ?? (await copyChanges(deps, disks, asked));
  await disks.refuseChanged();
  asked.lacking.isAtSnapshot = true;
  return facts;
}

/** Gives the target's last snapshot the present time. Returns undefined if the guest may have written since. */
async function repeatSnapshot(
  { clock, managedDisks }: SnapshotDeps,
  disks: Disks,
  { domain, lacking, reader, quiesce, before, atInstant }: CopyRequest,
): Promise<SnapshotFacts | undefined> {
  const isEqual = (): boolean => {
    const written = lacking.writes.peek();
    return written !== undefined && bytesOf(written) + bytesOf(lacking.blocks) === 0;
  };
  // A freeze makes the guest write what it has cached.
  if (reader === undefined || quiesce || !lacking.isAtSnapshot || !isEqual()) return undefined;
  return disks.queue.run(async () => {
    const atMs = Math.round(clock.wallMs());
    if (!(await reader.isUnwritten())) return undefined;
    await before?.();
    // Look again: another reader's harvest may have taken the guest's marks meanwhile.
    if (!isEqual()) return undefined;
    atInstant?.(atMs);
    await managedDisks?.refuseChanged(domain);
    return { atMs, isFrozen: false };
  });
}

async function copyChanges(deps: SnapshotDeps, disks: Disks, asked: CopyRequest): Promise<SnapshotFacts> {
  const { lacking, reader } = asked;
  lacking.isAtSnapshot = false;
  const request: CopyRequest = {
    ...asked,
    target: {
      ...asked.target,
      arrived: (vbd, { start, count }) => lacking.blocks[vbd]!.deleteRange(start, count),
    },
    // In the worst case the guest overwrites all that is left, and its old contents must fit on this host.
    snapshotBytesMax: Math.min(asked.snapshotBytesMax, Math.max(0, await deps.room.spareBytes())),
  };
  if (disks.isRunning) await copyPasses(disks, request);
  return reader === undefined ? copyRest(deps, disks, request) : spoolRest(deps, disks, request);
}

async function copyPasses(
  disks: Disks,
  { domain, lacking, target, reader, checker, snapshotBytesMax: bytesMax, isLate = false }: CopyRequest,
): Promise<void> {
  const plan = new PassPlan(
    { bytesMax, restBytes: reader && disks.pace.restBytes, isLate },
    lacking.lastRest,
  );
  const stores = reader?.stores ?? domain.vbds.map((_, vbd) => disks.store(vbd));
  for (;;) {
    const blocks = plan.next(lacking.blocks, collect(lacking, domain));
    if (blocks === undefined) return;
    await reader?.clearMarks();
    // Collect only before the reads: the arrival of an older version would take a later write off the list.
    collect(lacking, domain);
    // A withheld block stays lacking. A harvest shows that the guest has written it, or the snapshot finds it damaged.
    const withheld = reader && blocks.map(({ blockCount }) => new BlockBitmap(blockCount));
    const checked = stores.map((store, vbd) => checker?.checked(vbd, store, withheld?.[vbd]) ?? store);
    await copyBlocks(sourcesOf(checked, domain, withheld), blocks, target);
    await reader?.harvest();
  }
}

async function spoolRest(deps: SnapshotDeps, disks: Disks, request: CopyRequest): Promise<SnapshotFacts> {
  const meter = deps.room.meter();
  const file = deps.paths.asideFile(request.domain.id, randomUUID());
  const spool = new Spool({ file, mayAdd: (bytes) => meter.take(bytes) }, request.target);
  try {
    const facts = await disks.hold(() => copyRest(deps, disks, request, spool));
    await spool.send();
    return facts;
  } finally {
    await spool.close();
  }
}

/** Takes the snapshot, and copies the lacking blocks from it: to the spool if they fit, else to the target. */
async function copyRest(
  deps: SnapshotDeps,
  disks: Disks,
  { lacking, target, snapshotBytesMax, ...request }: CopyRequest,
  spool?: Spool,
): Promise<SnapshotFacts> {
  const { domain } = request;
  let blocks: readonly BlockBitmap[] = [];
  const { stores, drop, end, ...facts } = await takeSnapshot(deps, disks, {
    ...request,
    atInstant: (atMs) => {
      collect(lacking, domain);
      blocks = lacking.blocks.map((bitmap) => bitmap.clone());
      request.atInstant?.(atMs);
      return blocks;
    },
  });
  try {
    if (spool !== undefined) lacking.lastRest = blocks;
    const sources = sourcesOf(stores, domain);
    const beganMs = deps.clock.nowMs();
    // Leave half of the space for the blocks that the guest overwrites meanwhile.
    if (
      spool !== undefined &&
      bytesOf(blocks) <= snapshotBytesMax / 2 &&
      (await spool.fill(sources, blocks))
    ) {
      disks.pace.note(spool.dataBytes, deps.clock.nowMs() - beganMs);
      return facts;
    }
    await copyBlocks(sources, blocks, {
      ...target,
      arrived: (vbd, run) => {
        drop(vbd, run);
        target.arrived?.(vbd, run);
      },
    });
    return facts;
  } finally {
    await end();
  }
}

/** Adds the guest's new writes to what the target lacks, and returns these writes. */
function collect({ blocks, writes }: Lacking, { vbds }: DomainRecord): readonly BlockBitmap[] {
  const written = writes.take();
  if (written === undefined)
    throw new Error("the guest's last writes are not known, so the copy begins again");
  addTo(blocks, written);
  // A disk may have grown since the copy began. The copy is still complete if none of the new blocks was written.
  for (const [vbd, { name, sizeBytes }] of vbds.entries()) {
    if (blocks[vbd]!.next(blockCountOf(sizeBytes)) !== undefined)
      throw new Error(`the disk ${name} has grown while it was copied, so the copy begins again`);
  }
  return written;
}

/** Gives the stores the sizes that the target was told. */
function sourcesOf(
  stores: readonly BlockStore[],
  { vbds }: DomainRecord,
  withheld?: readonly BlockBitmap[],
): CopySource[] {
  return stores.map((store, vbd) => ({
    sizeBytes: vbds[vbd]!.sizeBytes,
    withheld: withheld?.[vbd],
    read: (offset, target, purpose) => store.read(offset, target, purpose),
    extents: (offset, length) => store.extents(offset, length),
  }));
}
