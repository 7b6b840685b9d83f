/**
 * Stores notes on the files and devices outside the data folder, in `file-notes/<the VM's id>.json`. A disk's
 * record cannot hold that: its identity is dropped before each write, and earlier versions refuse unknown fields.
 */

import { mkdir, rm } from "node:fs/promises";
import { dirname } from "node:path";
import { z } from "zod";
import { errnoOf, storageErrorOf } from "../../../../../storage/errors.ts";
import type { HostPaths } from "../../../../config/host-paths.ts";
import { JsonFile } from "../../../../system/json-file.ts";
import type { Log } from "../../../../system/log.ts";

const FileNote = z.discriminatedUnion("kind", [
  /** `id`: see `lastingIdOf`. `stamp`: see `stampOf`. `label`: see `volumeLabelIn`. */
  z.object({
    kind: z.literal("seen"),
    id: z.string().optional(),
    stamp: z.string(),
    label: z.string().optional(),
    samples: z.array(z.tuple([z.int(), z.int()])),
  }),
  /** The identity that an earlier version has recorded, and that the file did not match when it was examined. */
  z.object({ kind: z.literal("recorded"), identity: z.record(z.string(), z.json()) }),
  /** This host is going to create the file. If one appears before that, it is another host's. */
  z.object({ kind: z.literal("expected") }),
]);
export type FileNote = z.infer<typeof FileNote>;

/** A path that was found to lead to other data. `forgottenAtMs`: since then, the disk's record names another path. */
const LostPath = z.object({ disk: z.string(), reason: z.string(), forgottenAtMs: z.number().optional() });

/** All are keyed by path. `mounts`: see `file-mounts.ts`; it also has files in the data folder. */
const Notes = z.object({
  files: z.record(z.string(), FileNote),
  lost: z.record(z.string(), LostPath),
  mounts: z.record(z.string(), z.string()).optional(),
});
type Notes = z.infer<typeof Notes>;

export class FileNotes {
  readonly #pathOf: HostPaths["fileNotes"];
  readonly #log: Pick<Log, "warn">;
  readonly #files = new Map<string, JsonFile<Notes>>();

  constructor({ fileNotes }: Pick<HostPaths, "fileNotes">, log: Pick<Log, "warn">) {
    this.#pathOf = fileNotes;
    this.#log = log;
  }

  /** Throws if the notes cannot be read. */
  of(domain: string): Readonly<Notes> {
    return this.#fileOf(domain).read();
  }

  /** Lets `edit` change the VM's notes. They are durable when this resolves. */
  async change(domain: string, edit: (notes: Notes) => void): Promise<void> {
    try {
      await mkdir(dirname(this.#pathOf(domain)), { recursive: true, mode: 0o700 });
      await this.#fileOf(domain).change((notes) => {
        const next = structuredClone(notes);
        edit(next);
        return next;
      });
    } catch (cause) {
      throw storageErrorOf(cause, "write");
    }
  }

  async remove(domain: string): Promise<void> {
    await this.#files.get(domain)?.idle();
    this.#files.delete(domain);
    await rm(this.#pathOf(domain), { force: true });
  }

  #fileOf(domain: string): JsonFile<Notes> {
    const path = this.#pathOf(domain);
    const file =
      this.#files.get(domain) ??
      new JsonFile(path, {
        schema: Notes,
        empty: { files: {}, lost: {} },
        onDamage: (error) => {
          if (errnoOf(error) !== undefined) throw error;
          this.#log.warn("the notes of a VM's files are damaged, so its records must identify them", {
            path,
          });
        },
      });
    this.#files.set(domain, file);
    return file;
  }
}
