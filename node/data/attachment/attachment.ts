/**
 * The interface by which migrations use a VM's disks on this host, whatever lies between the guest and its disks. With
 * `nbd`, the guest always uses our NBD export. With `qmp` (QEMU) and `dm` (the kernel) it uses its disks directly,
 * except in NBD mode (a "window" in identifiers). In NBD mode, as at the end of a migration, all its I/O goes through our
 * export. Every attachment passes `test/contract/attachment.contract.ts`.
 */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import type { BlockRun, Generation } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import type { PointAccess } from "./domain-cut.ts";
import type { PassReader } from "./pass-reader.ts";
import type { WriteWitness } from "./write-witness.ts";

/**
 * The blocks of one disk that the VM has written. If some writes may have gone unrecorded, `untrusted` says why, and
 * `written` contains every block.
 */
export type WrittenBlocks = { written: BlockBitmap; untrusted?: string };

/**
 * The result of `fence`, which stops the VM's writes. `durable` resolves when all writes that the VM made until then
 * are on disk.
 */
export type FencedWrites = {
  dirty: readonly BlockBitmap[];
  written: readonly BlockBitmap[];
  durable: Promise<void>;
};

export type ArrivalCounts = { pushed: number; pulled: number; superseded: number; late: number };

/**
 * This host's copies of a VM's disks. A migration can write the blocks that it receives to these copies, whether or not
 * the VM already runs here.
 */
export interface Copies {
  /** Returns the store of a disk: blocks to send are read from it, and received blocks are written to it. */
  store(vbd: VbdIndex): BlockStore;
  /**
   * Writes received blocks to the disk, except those that are no longer missing: the guest has overwritten them
   * meanwhile, and its data is newer. The check and the write are one step (architecture.md rule 3).
   */
  arrive(vbd: VbdIndex, blocks: ArrivedBlocks): Promise<void>;
  /** Resolves when every write that was acknowledged, to the guest or to the migration's other host, is durable. */
  flush(): Promise<void>;
  /**
   * Per disk: the blocks that the source still has to send although the VM already runs here (post-copy). Outside of
   * post-copy the sets are empty.
   */
  missing(): readonly BlockBitmap[];
  counts(): ArrivalCounts;
  /**
   * The missing blocks that the guest has tried to read or to overwrite in part. Its requests wait until the source
   * has sent them.
   */
  waitedFor(): readonly { vbd: VbdIndex; runs: readonly BlockRun[] }[];
  /** The disks to which writes have to wait, because the file system with the disk's file is full. */
  waitForSpace(): readonly VbdIndex[];
  /**
   * Makes requests fail that wait for disk space, or for missing blocks. Received blocks among them stay missing. Only
   * call this just before `close`.
   */
  stopWaiting(): void;
  /** Disconnects the VM from its disks; the data stays. Idempotent. */
  close(): Promise<void>;
}

export type ArrivedBlocks = { runs: readonly BlockRun[]; zeroes: readonly BlockRun[]; data: Uint8Array };

/** Binds open disks to one guest process. Needed if another program, such as libvirt, can restart the guest. */
export interface GuestBond {
  /** True if the guest has ended. Its successor may have other files, and its writes are not tracked. */
  readonly isOutdated: boolean;
  /**
   * Call this after connecting to the VM's QEMU. Returns false if the disks do not belong to that process. `process`:
   * that QEMU, if no manager names it. Throws VBD_REPLACED if it uses a deleted file instead of an open disk.
   */
  admit(process?: { pid: number; startTime: string }): boolean;
  /** Throws VBD_REPLACED if a disk's path no longer leads to the guest's file. */
  refuseDisplaced(): void;
}

export interface Attachment extends Copies {
  /**
   * The number of the VM's present generation. A new generation begins each time that the VM changes hosts. All writes
   * through this attachment are recorded for this generation.
   */
  readonly generation: Generation;
  /** How the guest reaches its disks now, as text for users. */
  readonly way: string;
  /**
   * True if the guest uses its disks directly, not through our exports. Absent if this attachment never allows that.
   */
  readonly isNative?: boolean;
  /** Absent if this attachment cannot take points (snapshots of all disks at one moment). */
  readonly points?: PointAccess;
  /**
   * Harvests, and returns a reader that needs no NBD mode; undefined if that is not possible now. Absent if the guest
   * never uses its disks directly.
   */
  openPassReader?(): Promise<PassReader | undefined>;
  /** Throws if a different guest process may be using the disks now. Absent if that cannot happen: see `GuestBond`. */
  refuseOutdated?(): void;
  /**
   * Switches to NBD mode: when this resolves, all I/O of the VM goes through our exports. Needed before `startRounds`,
   * and before the VM is ended, so that all its writes are known. Throws VBD_RESIZED if a disk has another size than
   * recorded. After this error, or if the hypervisor refuses, nothing has changed.
   */
  beginWindow(): Promise<void>;
  /**
   * Ends NBD mode (see `beginWindow`): the guest may use its disks directly again. A new attachment starts in NBD mode,
   * and this ends that too.
   */
  endWindow(): Promise<void>;
  /**
   * Keeps libvirt from starting a backup, which a migration would break, until NBD mode ends. Throws if one runs, or if
   * libvirt has taken a disk off our exports. Call `beginWindow` first, or pass `isEarly`, which only looks for jobs.
   */
  reserveForMigration?(options?: { isEarly: boolean }): Promise<void>;
  /**
   * Asks QEMU or the kernel which blocks the VM wrote while it used its disks directly, not through our exports, and
   * adds them to `written`.
   */
  harvest(): Promise<void>;
  /**
   * Starts to collect the VM's new writes for `takeRound`. Call `beginWindow` first. Returns the blocks that the VM has
   * written so far in its present generation, that is, since it came to this host.
   */
  startRounds(): readonly WrittenBlocks[];
  /**
   * Returns the blocks written since the last call (or since `startRounds`). A write that is still in progress is
   * returned by the next call.
   */
  takeRound(): readonly BlockBitmap[];
  /**
   * The blocks of a disk that the next `takeRound` will return; undefined if no rounds were started. Callers must not
   * change this set.
   */
  roundOf(vbd: VbdIndex): BlockBitmap | undefined;
  /**
   * Prepares for freezing the guest. Normally a write of the guest waits until the durable log of written blocks has
   * recorded it, and the freeze would have to wait for such writes. From now until `stopRounds`, writes no longer
   * wait for the log. If this host loses power in that time, every block counts as written. Call `beginWindow` first.
   */
  expectFreeze(): Promise<void>;
  /**
   * Undoes `startRounds`, `throttleWrites` and `expectFreeze`. The guest may then go back to using its disks
   * directly.
   */
  stopRounds(): void;
  /**
   * Slows the VM's writes to `share` (above 0) of their rate since `startRounds`; 1 restores full speed. An attachment
   * that cannot slow writes does not have this method: the VM then keeps its speed, and its last writes are sent after
   * it has moved.
   */
  throttleWrites?(share: number): void;
  /**
   * Stops the VM's writes. When this resolves, no write can reach the disks any more, and all earlier ones are recorded
   * as written. They need not be durable yet, so the frozen guest's memory can be sent meanwhile.
   */
  fence(): Promise<FencedWrites>;
  unfence(): void;
  /**
   * Finds out whether another process may have written to the disks of a VM that ended by itself. If a disk has changed
   * since it was opened, every block of it counts as written; this is durable when the promise resolves. Call this
   * while the disks are still open in NBD mode (see `beginWindow`).
   */
  distrustChanged(): Promise<void>;
  /**
   * Runs `boot`, which starts a guest on our exports. If another program writes to a disk before that guest runs, as a hook
   * of libvirt may, every block of it counts as written.
   */
  whileBooting(boot: () => Promise<void>): Promise<void>;
  /** One for each disk. They still work after `close`. Empty unless the guest's writes pass through this process. */
  readonly witnesses: readonly WriteWitness[];
  /**
   * Call this after the disks' files or devices were enlarged, with their new sizes. When this resolves, the new blocks
   * durably count as written, and a hypervisor that uses our exports has told its guest. Do not call it while a
   * migration uses the disks.
   */
  grow(sizesBytes: readonly number[]): Promise<void>;
  /**
   * Lets the running guest's QEMU enlarge the virtual size of a qcow2 image. The image file needs more room afterwards:
   * see `grow`. Absent if the VM cannot have such images.
   */
  resizeImage?(vbd: VbdIndex, sizeBytes: number): Promise<void>;
  /**
   * Per disk: the blocks that the VM has written since its present generation began, which is usually when it came to
   * this host.
   */
  written(): readonly BlockBitmap[];
  /** One disk's set of `written`, without a copy. Callers must not change it. Absent if the writes are not known. */
  writtenOf?(vbd: VbdIndex): BlockBitmap | undefined;
  /**
   * Per disk: why the record of its written blocks cannot be trusted; undefined if it can. After a restart of the
   * daemon the reason is lost, but every block still counts as written.
   */
  untrusted(): readonly (string | undefined)[];
}
