/** A snapshot of all disks of a VM, for backups and test boots. */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { NodeError } from "../../errors/errors.ts";

export type DiskSnapshot = {
  name: string;
  atMs: number;
  domain: DomainRecord;
  /** Whether the guest's file systems were frozen. Absent for a VM that is off. */
  isFrozen?: boolean;
  /** Why a running guest's were not. */
  notFrozen?: string;
  /** The stores are read-only. A qcow2 image's store has the bytes of its file, followed by zeroes. */
  vbds: readonly { name: string; store: BlockStore }[];
  /**
   * Per disk: the blocks that may have changed since the snapshot `SnapshotRequest.since`. Absent if they are not
   * known.
   */
  changed?: readonly BlockBitmap[];
  /** Why `changed` is absent although `since` was given. */
  whyWhole?: string;
  /** A warning for the user: another program has, or may have, changed the disks. */
  warning?: string | undefined;
  /** Call this when all is read. Rejects if another program has written to a replica meanwhile. */
  refuseChanged?(): Promise<void>;
  /** Returns the error of the first read that has met a damaged block, if any has. */
  damage?(): NodeError | undefined;
  /** See `ReadChecker.unmended`. Absent for a replica, whose damage fails the read. */
  unmended?(vbd: number): ReadonlyMap<number, number>;
  /** Releases the snapshot. Idempotent. */
  close(): Promise<void>;
};

export type SnapshotRequest = {
  /** The name of an earlier snapshot. */
  since?: string | undefined;
  /** Called when the disks are needed for something else. The reader must stop and call `close`. */
  onEnd(reason: string): Promise<void>;
};
