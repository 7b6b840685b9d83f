/** The file with the VMs that `drain` stopped: the daemon writes it, and `undrain` reads it. */

import { z } from "zod";
import { JsonFile } from "../system/json-file.ts";

/**
 * A VM that `drain` stopped. `generation` grows with each move of the VM. It is absent if a daemon of an earlier
 * version wrote the note.
 */
const DrainNote = z.object({ domain: z.string(), name: z.string(), generation: z.int().exactOptional() });
export type DrainNote = z.infer<typeof DrainNote>;

export class DrainedFile extends JsonFile<DrainNote[]> {
  constructor(path: string) {
    super(path, { schema: z.array(DrainNote), empty: [], isShared: true });
  }

  /** Replaces one VM's notes with `added`, which may be empty. */
  replace(domain: string, added: readonly DrainNote[]): Promise<void> {
    return this.change((notes) => [...notes.filter((note) => note.domain !== domain), ...added]);
  }
}
