/** The handle without which no stored disk is opened for writing. */

import { HeldFile } from "./held-file.ts";

/** A held file that may be overwritten. Only the gate makes one (`node/data/domains/disks/gate/`). */
export class WritableFile extends HeldFile {
  readonly isWritable = true;
}
