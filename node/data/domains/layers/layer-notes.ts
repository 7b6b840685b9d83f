/** What this host remembers of its layers, in `layers.json` of the data folder. */

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { z } from "zod";
import { storageErrorOf } from "../../../../storage/errors.ts";
import { Turns } from "../../../../storage/turns.ts";
import type { Log } from "../../../system/log.ts";
import { replaceFile } from "../../../system/replace-file.ts";

const Notes = z.object({
  /**
   * By path: the SHA-256 that a file had when it had this `identity`. With `over`, it is that of the file with a header
   * that names this layer.
   */
  hashes: z.record(
    z.string(),
    z.object({ identity: z.string(), sha256: z.string(), over: z.string().optional() }),
  ),
  /** By the path of a user's image: the backing file that its header named before it named `layer`. */
  headers: z.record(z.string(), z.object({ name: z.string(), format: z.string(), layer: z.string() })),
  /**
   * By VM: the paths of all layers that it has had on this host. Older recovery points may need those that its settings
   * no longer name. The value tells whether the layer is a base image.
   */
  claims: z.record(z.string(), z.record(z.string(), z.boolean())),
  /** The layers that released VMs use. They are never deleted. */
  released: z.array(z.string()),
});
export type Notes = z.infer<typeof Notes>;

export class LayerNotes {
  readonly #dataDir: string;
  readonly #log: Pick<Log, "warn">;
  readonly #turns = new Turns();
  #notes: Notes | undefined;

  constructor(dataDir: string, log: Pick<Log, "warn">) {
    this.#dataDir = dataDir;
    this.#log = log;
  }

  get now(): Readonly<Notes> {
    this.#notes ??= this.#read();
    return this.#notes;
  }

  /** Lets `edit` change the notes. They are durable when this resolves. */
  change(edit: (notes: Notes) => void): Promise<void> {
    return this.#turns.run(async () => {
      const next = structuredClone(this.now);
      edit(next);
      const text = JSON.stringify(next);
      if (text === JSON.stringify(this.now)) return;
      await replaceFile(this.#path, text).catch((cause: unknown) => {
        throw storageErrorOf(cause, "write");
      });
      this.#notes = next;
    });
  }

  get #path(): string {
    return join(this.#dataDir, "layers.json");
  }

  #read(): Notes {
    try {
      return Notes.parse(JSON.parse(readFileSync(this.#path, "utf8")));
    } catch (error) {
      // No VM needs the notes to run: files are hashed again, and `release` leaves the layers' names in the headers.
      if ((error as NodeJS.ErrnoException).code !== "ENOENT")
        this.#log.warn("the notes about layers cannot be read, and begin anew", { path: this.#path, error });
      return { hashes: {}, headers: {}, claims: {}, released: [] };
    }
  }
}
