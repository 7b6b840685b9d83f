/**
 * Remembers which VMs are meant to have a single copy, so that `status` does not warn about that. Each host remembers
 * this for itself.
 */

import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { Log } from "../../system/log.ts";

const FORMAT = "sojourn-put-away-v1";
const Kept = z.strictObject({ format: z.literal(FORMAT), domains: z.array(z.string()) });

export class SingleCopyDomains {
  readonly #file: JsonFile<z.infer<typeof Kept>>;
  #domains: ReadonlySet<string>;

  /** A damaged file counts as empty: `status` then only shows more warnings. */
  constructor(path: string, log: Pick<Log, "warn">) {
    this.#file = new JsonFile(path, {
      schema: Kept,
      empty: { format: FORMAT, domains: [] },
      onDamage: (error) =>
        log.warn("the list of muted reminders cannot be read, so they are shown again", {
          path,
          reason: messageOf(error),
        }),
    });
    this.#domains = new Set(this.#file.read().domains);
  }

  has(domain: string): boolean {
    return this.#domains.has(domain);
  }

  /** Adds the VM to the list, or removes it. The change is safely on the disk when this resolves. */
  async set(domain: string, isAway: boolean): Promise<void> {
    await this.#file.change(({ format, domains }) => ({
      format,
      domains: isAway ? [...new Set(domains).add(domain)] : domains.filter((each) => each !== domain),
    }));
    this.#domains = new Set(this.#file.read().domains);
  }
}
