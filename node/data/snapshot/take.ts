/**
 * Takes a crash-consistent snapshot of all disks of a VM. Recovery points, exports and backups all use this one.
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
import type { ReadChecker, ReadCheckerDeps } from "../transfer/read-checker.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import type { Disks, DisksView } from "./disks.ts";

export type SnapshotDeps = DataDeps<"hostName" | "paths" | "clock"> &
  ReadCheckerDeps & {
    room: Pick<ReceptionRoom, "meter" | "spareBytes">;
    freezer: Pick<Freezer, "around">;
    managedDisks?: Pick<ManagedDisks, "refuseChanged">;
  };

export type SnapshotRequest = {
  domain: DomainRecord;
  /** Freeze the guest's file systems for the snapshot. */
  quiesce?: boolean | undefined;
  /** From `checkerOf`. It checks the reads of the snapshot's stores. */
  checker?: ReadChecker | undefined;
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

/** Returns the checker for one reader of the disks, who closes it. `host` gets the blocks. */
export function checkerOf(
  deps: ReadCheckerDeps,
  { written, refuseChanged }: Disks,
  reader: { domain: DomainRecord; host?: string },
): ReadChecker | undefined {
  return deps.checkReads?.({ ...reader, written, refuseChanged });
}

/** Takes a snapshot of all disks. Call this within `disks.hold`, and end the snapshot before `hold` returns. */
export function takeSnapshot(
  { hostName, paths, clock, room, freezer, managedDisks }: SnapshotDeps,
  disks: Disks,
  { domain, quiesce = false, checker, before, atInstant }: SnapshotRequest,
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
  return disks.queue.run(async () => {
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
      stores: sizes.map((sizeBytes, vbd) => {
        const store = new SnapshotStore(view, { vbd, sizeBytes, hostName });
        return checker?.checked(vbd, store) ?? store;
      }),
      drop: (vbd, run) => view.drop(vbd, run),
      end: () => view.end(),
    };
  });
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
