/**
 * A file in the data folder that lists the VMs which `drain` ended, so that `undrain` starts them. Starting or ending a
 * VM in any other way removes its note.
 */

import { toType } from "../../../../protocol/command-text.ts";
import { messageOf, quietly } from "../../../../protocol/errors.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { DrainedFile, type DrainNote } from "../../../config/drained-file.ts";
import { NodeError } from "../../../errors/errors.ts";
import type { Log } from "../../../system/log.ts";

export class DrainNotes {
  readonly #path: string;
  readonly #log: Log;
  readonly #file: DrainedFile;

  constructor(path: string, log: Log) {
    this.#path = path;
    this.#log = log;
    this.#file = new DrainedFile(path);
  }

  /**
   * Notes a VM that `drain` is about to end. If the daemon crashes before the VM has ended, the VM runs on, and its
   * next start or stop removes the note.
   */
  async add({ id, name, generation }: DomainRecord): Promise<void> {
    await this.#change(id, [{ domain: id, name, generation }]);
  }

  /**
   * Tries again to note a VM that has ended, if `add` has failed: the journal may have freed its reserved space since.
   * Throws FILE_UNUSABLE if the note is still missing.
   */
  async confirm(record: DomainRecord): Promise<void> {
    if (!this.has(record.id)) await this.add(record);
    if (this.has(record.id)) return;
    throw new NodeError("FILE_UNUSABLE", {
      path: this.#path,
      reason: `it cannot be written, so ${record.name} is off now, and \`undrain\` will not start it`,
      remedy: `make room in the data folder; ${toType`sojourn start ${record.name}`} starts the VM`,
    });
  }

  /** An unreadable list must not keep a VM from being started. */
  has(domain: string): boolean {
    return quietly(() => this.#file.read().some((note) => note.domain === domain)) ?? false;
  }

  async remove(domain: string): Promise<void> {
    await this.#change(domain, []);
  }

  /** Never rejects: a full disk must not prevent a VM from being started or ended. */
  async #change(domain: string, added: readonly DrainNote[]): Promise<void> {
    await this.#file.replace(domain, added).catch((error: unknown) => {
      const reason = messageOf(error);
      this.#log.warn("the list of VMs for `undrain` could not be written", {
        domain,
        file: this.#path,
        reason,
      });
    });
  }
}
