/** The file with the restarts of busy guests that are not finished, so that a later daemon finishes them. */

import { readFile } from "node:fs/promises";
import { z } from "zod";
import { Turns } from "../../../storage/turns.ts";
import { replaceFile } from "../../system/replace-file.ts";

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
  readonly #path: string;
  readonly #turns = new Turns();

  constructor(path: string) {
    this.#path = path;
  }

  async list(): Promise<readonly RestartNote[]> {
    const text = await readFile(this.#path, "utf8").catch((error: NodeJS.ErrnoException) => {
      if (error.code === "ENOENT") return "[]";
      throw error;
    });
    return z.array(RestartNote).parse(JSON.parse(text));
  }

  /** Replaces the VM's note, if it has one. Resolves when the new one is durable. */
  put(note: RestartNote): Promise<void> {
    return this.#change((notes) => [...notes.filter(({ domain }) => domain !== note.domain), note]);
  }

  /** Leaves a later note of the same VM alone. */
  remove({ domain, atMs }: RestartNote): Promise<void> {
    return this.#change((notes) => notes.filter((note) => note.domain !== domain || note.atMs !== atMs));
  }

  #change(change: (notes: readonly RestartNote[]) => readonly RestartNote[]): Promise<void> {
    return this.#turns.run(async () =>
      replaceFile(this.#path, `${JSON.stringify(change(await this.list()))}\n`),
    );
  }
}
