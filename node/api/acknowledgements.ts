/**
 * Remembers which failovers and failed migrations an operator has acknowledged, so that `status` stops reporting them.
 */

import { readFile } from "node:fs/promises";
import { z } from "zod";
import { messageOf } from "../../protocol/errors.ts";
import { Turns } from "../../storage/turns.ts";
import type { Log } from "../system/log.ts";
import { replaceFile } from "../system/replace-file.ts";

const FORMAT = "sojourn-acknowledged-v1";

/**
 * `failover`: the generation that began with it. `migration`: the id of the failed one. Only the last of each counts.
 */
const Acknowledged = z.object({ failover: z.exactOptional(z.int()), migration: z.exactOptional(z.string()) });
type Acknowledged = z.infer<typeof Acknowledged>;

const Stored = z.object({ format: z.literal(FORMAT), domains: z.record(z.string(), Acknowledged) });

export class Acknowledgements {
  readonly #path: string;
  readonly #log: Pick<Log, "warn">;
  readonly #turns = new Turns();
  #all: Promise<ReadonlyMap<string, Acknowledged>> | undefined;

  constructor(path: string, log: Pick<Log, "warn">) {
    this.#path = path;
    this.#log = log;
  }

  /** Returns the acknowledgements by VM id. If the file is missing or damaged, there are none. */
  all(): Promise<ReadonlyMap<string, Acknowledged>> {
    this.#all ??= this.#read();
    return this.#all;
  }

  /** The acknowledgement is on the disk when this resolves. */
  add(domain: string, what: Acknowledged): Promise<void> {
    return this.#turns.run(async () => {
      const all = new Map(await this.all());
      all.set(domain, { ...all.get(domain), ...what });
      const stored = { format: FORMAT, domains: Object.fromEntries(all) };
      await replaceFile(this.#path, `${JSON.stringify(stored, null, 2)}\n`);
      this.#all = Promise.resolve(all);
    });
  }

  async #read(): Promise<ReadonlyMap<string, Acknowledged>> {
    try {
      return new Map(Object.entries(Stored.parse(JSON.parse(await readFile(this.#path, "utf8"))).domains));
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== "ENOENT")
        this.#log.warn("acknowledged notices are shown again", {
          path: this.#path,
          reason: messageOf(error),
        });
      return new Map();
    }
  }
}
