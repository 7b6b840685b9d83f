/**
 * Remembers which failovers and failed migrations an operator has acknowledged, so that `status` stops reporting them.
 */

import { z } from "zod";
import { messageOf } from "../../protocol/errors.ts";
import { JsonFile } from "../system/json-file.ts";
import type { Log } from "../system/log.ts";

const FORMAT = "sojourn-acknowledged-v1";

/** The acknowledged failover (by the generation that it began) and failed migration (by id). Only the last is kept. */
const Acknowledged = z.object({ failover: z.exactOptional(z.int()), migration: z.exactOptional(z.string()) });
type Acknowledged = z.infer<typeof Acknowledged>;

const Stored = z.object({ format: z.literal(FORMAT), domains: z.record(z.string(), Acknowledged) });

export class Acknowledgements {
  readonly #file: JsonFile<z.infer<typeof Stored>>;

  constructor(path: string, log: Pick<Log, "warn">) {
    this.#file = new JsonFile(path, {
      schema: Stored,
      empty: { format: FORMAT, domains: {} },
      onDamage: (error) =>
        log.warn("the list of acknowledged notices cannot be read, so they are shown again", {
          path,
          reason: messageOf(error),
        }),
    });
  }

  /** Returns the acknowledgements by VM id. If the file is missing or damaged, there are none. */
  async all(): Promise<ReadonlyMap<string, Acknowledged>> {
    return new Map(Object.entries(this.#file.read().domains));
  }

  /** The acknowledgement is on the disk when this resolves. */
  add(domain: string, what: Acknowledged): Promise<void> {
    return this.#file.change(({ format, domains }) => ({
      format,
      domains: { ...domains, [domain]: { ...domains[domain], ...what } },
    }));
  }
}
