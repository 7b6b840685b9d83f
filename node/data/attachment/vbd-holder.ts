/**
 * The interface to QEMU or the kernel while one of them has a guest's disks open, so that the guest uses the disks
 * directly. `WindowedAttachment` calls it.
 */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";

/**
 * The blocks that a tracker has recorded as written. The tracker keeps its record of them until `forget` is called.
 * Call that once the blocks are durable elsewhere.
 */
export type Harvest = { written: readonly BlockBitmap[]; forget(): Promise<void> };

/** The disks behind our exports, while the guest still writes through them. See `NbdAttachment`. */
export type ExportedVbds = { flush(): Promise<void>; whileStill(work: () => void): Promise<void> };

/**
 * Controls QEMU or the kernel, whichever has the guest's disks open. It can switch all disks (or none) between their
 * own files or devices and our exports while the guest runs, and it tracks writes that bypass our server. Each tracker
 * has an id.
 */
export interface VbdHolder {
  /** True if each `harvest` returns all blocks since its tracker was started. */
  readonly keepsMarks?: boolean;
  /** True if `toExports` itself drops the old pages of `directDisks`. */
  readonly dropsOldPages?: boolean;
  /** False while switching the disks would disturb what the hypervisor is doing, such as a migration. */
  isSettled(): Promise<boolean>;
  /** Moves the guest's I/O to our exports. If it rejects, nothing has changed, but see `usesExports`. */
  toExports(): Promise<void>;
  /**
   * Returns the disks that the guest writes with direct I/O (`cache='none'`) while it does not use our exports. The
   * host's page cache may have old pages of them.
   */
  directDisks(): Promise<readonly number[]>;
  /**
   * True if the guest's I/O to some disk goes to our export, or a switch is half done. That may be so although
   * `toExports` has rejected, if the connection broke before the answer came. This method is missing if there is no
   * such connection.
   */
  usesExports?(): Promise<boolean>;
  /**
   * Keeps the program that manages QEMU from changing the disks that are on our exports, and closes those that it has
   * detached. `toExports` includes this. This method and `excludeJobs` are missing if there is no such program.
   */
  guardExports?(): Promise<void>;
  /** Says why the guest's I/O to some disk does not go to our export any more; undefined if all of it does. */
  bypass?(): Promise<Error | undefined>;
  /** Keeps QEMU's manager (libvirt) from starting block jobs until `toNative`. Throws VBD_BUSY if one is running. */
  excludeJobs?(): Promise<void>;
  /** Throws VBD_BUSY if a block job of QEMU's manager is running. */
  refuseJobs?(): Promise<void>;
  /**
   * Lets the guest use the disks' files or devices directly. Calls `exported.flush` when no more requests can reach our
   * exports, to make their writes durable. If it rejects, some disks may have been switched: see `bypass`.
   */
  toNative(exported: ExportedVbds): Promise<void>;
  /** Starts a tracker and returns its id. Every write after this resolves is recorded. */
  track(): Promise<string>;
  /** True if the tracker has recorded every write since it was started. */
  isTracking(tracker: string): Promise<boolean>;
  /**
   * True if the guest uses its disks directly, and the tracker is unbroken and has no mark. This costs far less than a
   * harvest. The method is missing if the holder cannot tell.
   */
  isUnwritten?(tracker: string): Promise<boolean>;
  /**
   * Returns the blocks that the tracker has recorded as written; it goes on recording. Rejects if a part of its
   * record may have been lost.
   */
  written(tracker: string): Promise<readonly BlockBitmap[]>;
  /**
   * Returns at least the blocks that the tracker has recorded since the last `harvest`. For a point, it may keep QEMU's
   * manager from starting jobs meanwhile.
   */
  harvest(tracker: string, purpose?: "point"): Promise<Harvest>;
  forget(tracker: string): Promise<void>;
  /**
   * True if the guest still sees an old, smaller size of a disk. This method is missing if the guest learns the new
   * size whenever the disk is switched between its own file or device and our export.
   */
  isSmaller?(): Promise<boolean>;
  /**
   * Tells the guest the present size of its disks. If the guest uses our exports, remove all trackers first, because
   * they would keep the old size.
   */
  grow?(): Promise<void>;
  /** Enlarges the virtual size of the disk's qcow2 image, and tells the guest. */
  resizeImage?(vbd: number, sizeBytes: number): Promise<void>;
}
