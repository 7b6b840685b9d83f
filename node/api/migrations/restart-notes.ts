/** The file with the restarts of busy guests that are not finished, so that a later daemon finishes them. */

import { z } from "zod";
import { JsonFile } from "../../system/json-file.ts";

/** `peer` is the other host. `generation` is the VM's at the source. */
const RestartNote = z.object({
  role: z.enum(["source", "destination"]),
  domain: z.string(),
  peer: z.string(),
  generation: z.int(),
  atMs: z.number(),
});
export type RestartNote = z.infer<typeof RestartNote>;

export class RestartNotes {
  readonly #file: JsonFile<RestartNote[]>;

  constructor(path: string) {
    this.#file = new JsonFile(path, { schema: z.array(RestartNote), empty: [] });
  }

  async list(): Promise<readonly RestartNote[]> {
    return this.#file.read();
  }

  /** Replaces the VM's note, if it has one. Resolves when the new one is durable. */
  put(note: RestartNote): Promise<void> {
    return this.#file.change((notes) => [...notes.filter(({ domain }) => domain !== note.domain), note]);
  }

  /** Leaves a later note of the same VM alone. */
  remove({ domain, atMs }: RestartNote): Promise<void> {
    return this.#file.change((notes) => notes.filter((note) => note.domain !== domain || note.atMs !== atMs));
  }
}
