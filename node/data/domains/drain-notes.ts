/**
 * A file in the data folder that lists the domains which `drain` ended, so that `undrain` starts them. Starting or ending a
 * domain in any other way removes its note.
 */

import { messageOf } from "../../../protocol/errors.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { Turns } from "../../../storage/turns.ts";
import { changeDrainNotes, type DrainNote } from "../../config/drained-file.ts";
import type { Log } from "../../system/log.ts";

export class DrainNotes {
  readonly #path: string;
  readonly #log: Log;
  readonly #turns = new Turns();

  constructor(path: string, log: Log) {
    this.#path = path;
    this.#log = log;
  }

  /**
   * Notes a domain that `drain` is about to end. If the daemon crashes before the domain has ended, the domain runs
   * on, and its next start or stop removes the note.
   */
  async add({ id, name, generation }: DomainRecord): Promise<void> {
    await this.#change(id, [{ domain: id, name, generation }]);
  }

  async remove(domain: string): Promise<void> {
    await this.#change(domain, []);
  }

  /** Never rejects: a full disk must not prevent a domain from being started or ended. */
  async #change(domain: string, added: readonly DrainNote[]): Promise<void> {
    await this.#turns.run(async () => {
      try {
        await changeDrainNotes(this.#path, domain, added);
      } catch (error) {
        const reason = messageOf(error);
        this.#log.warn("the list of domains for `undrain` could not be written", {
          domain,
          file: this.#path,
          reason,
        });
      }
    });
  }
}
