/** How a reader of a VM's live disks has each block compared with its checksum. `check/checked-reads.ts` does it. */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import type { BlockIndex } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";

export type LiveReading = {
  domain: DomainRecord;
  /** The host that gets the blocks, if one does. */
  host?: string | undefined;
  /** Returns the blocks that the present generation has written so far; undefined if they are not known. */
  written(vbd: VbdIndex): BlockBitmap | undefined;
  /** True once a migration has handed the VM over. Its guest needs the blocks then, whatever they hold. */
  isHandedOver?(): boolean;
  /** Rejects if `written` is no longer complete, because another guest or program has the disks. */
  refuseChanged?: (() => Promise<void>) | undefined;
};

export type ReadChecker = {
  /**
   * Returns a store that reads `store`, and replaces damaged blocks with sound ones where it can. Pass `withheld` while the
   * guest uses its disks directly. Its latest writes look like damage then, so such blocks are only added to that set.
   */
  checked(vbd: VbdIndex, store: BlockStore, withheld?: BlockBitmap): BlockStore;
  /** Returns a store for a search for zeroes, which then takes no block for zero whose checksum says otherwise. */
  searched(vbd: VbdIndex, store: BlockStore): BlockStore;
  /** The damaged blocks that were read as they are, with the checksums that they should have. */
  unmended(vbd: VbdIndex): ReadonlyMap<BlockIndex, number>;
  close(): Promise<void>;
};

export type ReadCheckerDeps = {
  checkReads?(reading: LiveReading): ReadChecker;
  /** Returns `LiveReading.written` for the closed disks of a VM that is off. The caller holds the VM's lock. */
  writesAtRest?(domain: DomainRecord): Promise<LiveReading["written"]>;
};
