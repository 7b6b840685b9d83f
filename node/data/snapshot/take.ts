/**
 * Takes a crash-consistent snapshot of all disks of a VM. Recovery points, exports and backups all use this one.
 *
 *    copy blocks as they are ──▶ again, what the guest wrote meanwhile ──▶ take the snapshot ──▶ copy the rest from it
 *
 * The guest never waits for a reader. Before it overwrites a block that a snapshot still needs, the old contents go to
 * a file. That file only gets spare space (`free-space.ts`): when there is none, the snapshot fails and the guest
 * writes on.
 */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import { type BlockRun, blockCountOf } from "../../../protocol/units.ts";
import type { BlockStore, Completion, Extent } from "../../../storage/blocks/block-store.ts";
import { ReadOnlyStore } from "../../../storage/blocks/read-only-store.ts";
import { StorageError } from "../../../storage/errors.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { DataDeps } from "../deps.ts";
import type { ManagedDisks } from "../domains/changes/managed-disks.ts";
import type { Freezer } from "../quiesce/freezer.ts";
import { bytesOf } from "../transfer/block-sets.ts";
import { type CopySource, type CopyTarget, copyBlocks } from "../transfer/copy.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import type { Disks, DisksView } from "./disks.ts";
import { addTo, type WriteTracker } from "./write-tracking.ts";

export type SnapshotDeps = DataDeps<"hostName" | "paths" | "clock"> & {
  room: Pick<ReceptionRoom, "meter" | "spareBytes">;
  freezer: Pick<Freezer, "around">;
  managedDisks?: Pick<ManagedDisks, "refuseChanged">;
};

export type SnapshotRequest = {
  domain: DomainRecord;
  /** Freeze the guest's file systems for the snapshot. */
  quiesce?: boolean | undefined;
  /** Awaited just before the snapshot. No other snapshot of the VM is taken in between, so numbers rise with time. */
  before?(): Promise<void>;
  /**
   * Called at the moment of the snapshot, while no write is in flight. May return the blocks that will be read; by
   * default all.
   */
  atInstant?(atMs: number): readonly BlockBitmap[] | undefined;
};

/**
 * When and how a snapshot was taken. `notFrozen`: why the guest's file systems were not frozen, although that was
 * requested.
 */
export type SnapshotFacts = { atMs: number; isFrozen: boolean; notFrozen?: string };

export type Snapshot = SnapshotFacts & {
  /** One read-only store for each disk. */
  stores: readonly BlockStore[];
  /** Gives up blocks that were read, so that the guest can overwrite them without a copy being made. */
  drop(vbd: VbdIndex, run: BlockRun): void;
  end(): Promise<void>;
};

/** What a target lacks: `blocks`, and all that `writes` has tracked. */
export type Lacking = { blocks: readonly BlockBitmap[]; writes: WriteTracker };

export type CopyRequest = SnapshotRequest & {
  /** Updated as blocks arrive, so that a later attempt continues from there. */
  lacking: Lacking;
  target: CopyTarget;
  /** While the target lacks more than this, blocks are copied before the snapshot. */
  snapshotBytesMax: number;
  /** Copy once before the snapshot in any case, so that the snapshot is as recent as possible. */
  isLate?: boolean;
};

/** After this many passes the snapshot is taken, however much is left. */
const PASSES_MAX = 30;

/** Takes a snapshot of all disks. Call this within `disks.hold`, and end the snapshot before `hold` returns. */
export function takeSnapshot(
  { hostName, paths, clock, room, freezer, managedDisks }: SnapshotDeps,
  disks: Disks,
  { domain, quiesce = false, before, atInstant }: SnapshotRequest,
): Promise<Snapshot> {
  const { id, vbds } = domain;
  const meter = room.meter();
  let atMs = 0;
  let sizes: number[] = [];
  const wanted = (): readonly BlockBitmap[] => {
    atMs = Math.round(clock.wallMs());
    // Read the sizes at the moment of the snapshot: a disk may grow until then.
    sizes = vbds.map((_, vbd) => disks.store(vbd).sizeBytes);
    return atInstant?.(atMs) ?? sizes.map((sizeBytes) => BlockBitmap.full(blockCountOf(sizeBytes)));
  };
  const take = (): Promise<DisksView> =>
    disks.view(wanted, (vbd) => ({
      file: paths.asideFile(id, vbds[vbd]!.name),
      mayAdd: (bytes) => meter.take(bytes),
    }));
  return disks.turns.run(async () => {
    await before?.();
    const freezes = quiesce && disks.isRunning;
    const { result: view, notFrozen } = freezes
      ? await freezer.around(domain, take)
      : { result: await take(), notFrozen: undefined };
    // Fail if the VM's disks have changed since its record was read, which can be hours ago.
    await managedDisks?.refuseChanged(domain).catch(async (error: unknown) => {
      await view.end();
      throw error;
    });
    return {
      atMs,
      isFrozen: freezes && notFrozen === undefined,
      ...(notFrozen !== undefined && { notFrozen }),
      stores: sizes.map((sizeBytes, vbd) => new SnapshotStore(view, { vbd, sizeBytes, hostName })),
      drop: (vbd, run) => view.drop(vbd, run),
      end: () => view.end(),
    };
  });
}

/**
 * Makes the target equal to one snapshot of the disks, and returns the facts of that snapshot. Call this within
 * `disks.hold`.
 */
export async function copySnapshot(
  deps: SnapshotDeps,
  disks: Disks,
  { lacking, target, snapshotBytesMax, isLate = false, ...request }: CopyRequest,
): Promise<SnapshotFacts> {
  const { domain } = request;
  const arrived = (vbd: VbdIndex, { start, count }: BlockRun): void =>
    lacking.blocks[vbd]!.deleteRange(start, count);
  const collect = (): readonly BlockBitmap[] => collected(lacking, domain);
  let blocks = collect();
  // In the worst case the guest overwrites all that is left, and its old contents must fit on this host.
  const bytesMax = Math.min(snapshotBytesMax, Math.max(0, await deps.room.spareBytes()));
  for (let pass = 0, bytesBefore = Infinity; disks.isRunning && pass < PASSES_MAX; pass++) {
    const bytes = bytesOf(blocks);
    // Further passes do not help if the guest writes as fast as the target takes blocks.
    if (bytes >= bytesBefore || (bytes <= bytesMax && !(isLate && pass === 0))) break;
    bytesBefore = bytes;
    const stores = domain.vbds.map((_, vbd) => disks.store(vbd));
    await copyBlocks(sourcesOf(stores, domain), blocks, { ...target, arrived });
    blocks = collect();
  }
  const { stores, drop, end, ...facts } = await takeSnapshot(deps, disks, {
    ...request,
    atInstant: (atMs) => {
      blocks = collect();
      request.atInstant?.(atMs);
      return blocks;
    },
  });
  try {
    await copyBlocks(sourcesOf(stores, domain), blocks, {
      ...target,
      arrived: (vbd, run) => {
        drop(vbd, run);
        arrived(vbd, run);
      },
    });
  } finally {
    await end();
  }
  await disks.refuseChanged();
  return facts;
}

/** Adds the guest's new writes to what the target lacks, and returns a copy of that. */
function collected({ blocks, writes }: Lacking, { vbds }: DomainRecord): BlockBitmap[] {
  const written = writes.take();
  if (written === undefined)
    throw new Error("the guest's last writes are not known, so the copy begins again");
  addTo(blocks, written);
  // A disk may have grown since the copy began. The copy is still complete if none of the new blocks was written.
  for (const [vbd, { name, sizeBytes }] of vbds.entries()) {
    if (blocks[vbd]!.next(blockCountOf(sizeBytes)) !== undefined)
      throw new Error(`the disk ${name} has grown while it was copied, so the copy begins again`);
  }
  return blocks.map((bitmap) => bitmap.clone());
}

/** Gives the stores the sizes that the target was told. */
function sourcesOf(stores: readonly BlockStore[], { vbds }: DomainRecord): CopySource[] {
  return stores.map((store, vbd) => ({
    sizeBytes: vbds[vbd]!.sizeBytes,
    read: (offset, target, purpose) => store.read(offset, target, purpose),
    extents: (offset, length) => store.extents(offset, length),
  }));
}

class SnapshotStore extends ReadOnlyStore {
  readonly #view: DisksView;
  readonly #vbd: VbdIndex;
  readonly #hostName: string;

  constructor(
    view: DisksView,
    { vbd, sizeBytes, hostName }: { vbd: VbdIndex; sizeBytes: number; hostName: string },
  ) {
    super(sizeBytes);
    this.#view = view;
    this.#vbd = vbd;
    this.#hostName = hostName;
  }

  read(offset: number, target: Uint8Array): Completion {
    try {
      return this.#view.read(this.#vbd, offset, target)?.catch((error: unknown) => this.#fail(error));
    } catch (error) {
      this.#fail(error);
    }
  }

  extents(offset: number, length: number): Promise<readonly Extent[] | undefined> {
    return this.#view.extents(this.#vbd, offset, length).catch((error: unknown) => this.#fail(error));
  }

  async close(): Promise<void> {}

  #fail(error: unknown): never {
    if (!(error instanceof StorageError) || error.code !== "STORAGE_CUT_FULL") throw error;
    const reason = `${this.#hostName} has no spare disk space for the blocks that the guest overwrites during the snapshot`;
    throw new Error(reason, { cause: error });
  }
}
