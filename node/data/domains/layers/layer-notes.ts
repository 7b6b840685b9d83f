/** What this host remembers of its layers, in `layers.json` of the data folder. */

import { join } from "node:path";
import { z } from "zod";
import { storageErrorOf } from "../../../../storage/errors.ts";
import { JsonFile } from "../../../system/json-file.ts";
import type { Log } from "../../../system/log.ts";

const Notes = z.object({
  /**
   * Cached SHA-256 by path, valid while the file has this `identity`. `over`: hashed as if the header named that layer
   * as its backing file. `beforeDamage`: the earlier hash of a file whose contents changed without a write.
   */
  hashes: z.record(
    z.string(),
    z.object({
      identity: z.string(),
      sha256: z.string(),
      over: z.string().optional(),
      beforeDamage: z.string().optional(),
    }),
  ),
  /** By the path of a user's image: the backing file that its header named before it named `layer`. */
  headers: z.record(z.string(), z.object({ name: z.string(), format: z.string(), layer: z.string() })),
  /**
   * By VM: the paths of all layers that it has had on this host. Older recovery points may need those that its settings
   * no longer name. The value tells whether the layer is a base image.
   */
  claims: z.record(z.string(), z.record(z.string(), z.boolean())),
  /** The identities of backing files with persistent bitmaps, keyed by image path and then by backing file path. */
  bitmapped: z.record(z.string(), z.record(z.string(), z.string())).optional(),
  /** The layers that released VMs use. They are never deleted. */
  released: z.array(z.string()),
});
export type Notes = z.infer<typeof Notes>;

export class LayerNotes {
  readonly #file: JsonFile<Notes>;

  constructor(dataDir: string, log: Pick<Log, "warn">) {
    const path = join(dataDir, "layers.json");
    this.#file = new JsonFile(path, {
      schema: Notes,
      empty: { hashes: {}, headers: {}, claims: {}, released: [] },
      // No VM needs the notes to run: files are hashed again, and `release` leaves the layers' names in the headers.
      onDamage: (error) =>
        log.warn("the index of base images, CDs and kernels cannot be read, and starts empty", {
          path,
          error,
        }),
    });
  }

  get now(): Readonly<Notes> {
    return this.#file.read();
  }

  /** Lets `edit` change the notes. They are durable when this resolves. */
  change(edit: (notes: Notes) => void): Promise<void> {
    const edited = (notes: Notes): Notes => {
      const next = structuredClone(notes);
      edit(next);
      return next;
    };
    return this.#file.change(edited).catch((cause: unknown) => {
      throw storageErrorOf(cause, "write");
    });
  }
}
