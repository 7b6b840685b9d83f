/**
 * Remembers which VMs are meant to have a single copy, so that `status` does not warn about that. Each host remembers
 * this for itself.
 */

import { readFile } from "node:fs/promises";
import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { Turns } from "../../../storage/turns.ts";
import type { Log } from "../../system/log.ts";
import { replaceFile } from "../../system/replace-file.ts";

const Kept = z.strictObject({ format: z.literal("sojourn-put-away-v1"), domains: z.array(z.string()) });

export class SingleCopyDomains {
  readonly #path: string;
  readonly #turns = new Turns();
  #domains: ReadonlySet<string>;

  private constructor(path: string, domains: readonly string[]) {
    this.#path = path;
    this.#domains = new Set(domains);
  }

  /**
   * Reads the file. If it is missing or damaged, starts with an empty list: `status` then only shows more warnings.
   */
  static async load(path: string, log: Pick<Log, "warn">): Promise<SingleCopyDomains> {
    try {
      return new SingleCopyDomains(path, Kept.parse(JSON.parse(await readFile(path, "utf8"))).domains);
    } catch (error) {
      const isMissing = (error as NodeJS.ErrnoException).code === "ENOENT";
      if (!isMissing)
        log.warn("hints that were put away are shown again", { path, reason: messageOf(error) });
      return new SingleCopyDomains(path, []);
    }
  }

  has(domain: string): boolean {
    return this.#domains.has(domain);
  }

  /** Adds the VM to the list, or removes it. The change is safely on the disk when this resolves. */
  set(domain: string, isAway: boolean): Promise<void> {
    return this.#turns.run(async () => {
      if (this.#domains.has(domain) === isAway) return;
      const domains = [...this.#domains].filter((each) => each !== domain);
      if (isAway) domains.push(domain);
      await replaceFile(
        this.#path,
        `${JSON.stringify({ format: "sojourn-put-away-v1", domains }, null, 2)}\n`,
      );
      this.#domains = new Set(domains);
    });
  }
}
