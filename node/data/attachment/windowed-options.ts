/** The options of an attachment whose guest normally uses its disks directly: see windowed-attachment.ts. */

import type { Log } from "../../system/log.ts";
import type { NbdAttachmentOptions } from "./nbd-attachment.ts";

export type WindowedOptions = NbdAttachmentOptions & {
  log: Log;
  /**
   * How often the blocks that the guest wrote directly to its disk, not through our export, are added to our logs.
   * Undefined: never.
   */
  harvestEveryMs?: number;
  /**
   * True if a write to a full disk fails while the guest uses the files directly. Each file then gets all of its
   * disk space first (vbd-space.ts).
   */
  allocatesFiles?: boolean;
};
