/** All vbds of a domain as they were at one instant, for backups and trials. */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { BlockStore } from "../../../storage/block-store.ts";
import type { DomainRecord } from "../../../storage/records.ts";

export type Instant = {
  name: string;
  atMs: number;
  domain: DomainRecord;
  /** The stores can only be read. That of a qcow2 image has the bytes of its file, and then zeroes. */
  vbds: readonly { name: string; store: BlockStore }[];
  /** Per vbd: at least the blocks that differ from the instant that the wish's `since` names. Absent if that is not known. */
  changed?: readonly BlockBitmap[];
  /** Idempotent. */
  close(): Promise<void>;
};

export type InstantWish = {
  /** The name of an earlier instant. */
  since?: string | undefined;
  /** Called when the disks are needed for something else. It has to stop reading and call `close`. */
  onEnd(reason: string): Promise<void>;
};
