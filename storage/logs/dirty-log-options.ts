/** Options for creating and opening a dirty log. */

import type { Generation } from "../../protocol/units.ts";

export type DirtyLogOptions = {
  blockCount: number;
  generation: Generation;
  /** The id of the kernel's current boot. If the log has another one, its unsynced writes may be lost. */
  bootId: string;
  /**
   * The trackers that still exist. A tracker records a guest's writes outside this process (for example in QEMU), and
   * its record is added to the log later. The log's header names the tracker that it belongs to, if any. If that
   * tracker no longer exists, the log lacks writes, and is not trusted. "any": trust the log for now, and ask its
   * tracker later.
   */
  owners?: readonly string[] | "any";
  /**
   * Opens the log so that no write has to wait for it, as after `coverAll`: all regions of the vbd are marked as
   * active from the start. This needs no extra disk flush.
   */
  coversAll?: boolean;
  regionBlocks?: number;
  activeRegionsMax?: number;
};
