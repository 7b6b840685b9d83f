/**
 * Tells this process's writes to an open disk from those of other programs (POINTS.md §22.11). After its own writes, it
 * notes the file's mark (`writeMarkOf`). While it writes no more, another mark shows a write that no log has.
 *
 * A guest flushes before it ends, and gets the answer only after the note. So the note is older than any write of a hook
 * or of the next guest, however late the disk is closed.
 */

import { writeMarkOf } from "../../../storage/files/file-identity.ts";
import type { NamedFile } from "../../../storage/files/held-file.ts";

export class WriteWitness {
  readonly #file: NamedFile;
  #count = 0;
  /** The mark after the first `count` writes. It is undefined if the file did not answer. */
  #note: { count: number; mark: Promise<string | undefined> } | undefined;
  #hasSeenOthers = false;

  constructor(file: NamedFile) {
    this.#file = file;
  }

  /** Call this when a write has ended, or failed. */
  add(): void {
    this.#count += 1;
  }

  /** Runs `flush`, and then notes the mark. */
  async afterFlush(flush: () => Promise<void> | void): Promise<void> {
    const count = this.#count;
    await flush();
    if (count === this.#count) await this.note({ isFlushed: true });
  }

  /** Notes the mark, unless this process has written nothing since the last note. Never rejects. */
  async note({ isFlushed = false } = {}): Promise<void> {
    if (this.#note?.count !== this.#count) this.#note = { count: this.#count, mark: this.#mark(isFlushed) };
    await this.#note.mark;
  }

  /** Takes the file's present state as known: a tracker has recorded the latest writes, or they changed no data. */
  renew(): Promise<void> {
    this.add();
    return this.note();
  }

  /** Runs `change`, which alters the file but not the disk's data. Other programs' earlier writes stay known. */
  async around(change: () => Promise<void>): Promise<void> {
    this.#hasSeenOthers = await this.takeOthers();
    await change().finally(() => this.renew());
  }

  /** True if another program may have written since this process did. Reports each such write once. */
  async takeOthers(): Promise<boolean> {
    await this.note();
    const { count, mark } = this.#note!;
    const [before, now] = [await mark, await this.#mark(false)];
    const hasChanged = count === this.#count && (before === undefined || before !== now);
    if (hasChanged) this.#note = { count, mark: Promise.resolve(now) };
    const hasOthers = hasChanged || this.#hasSeenOthers;
    this.#hasSeenOthers = false;
    return hasOthers;
  }

  #mark(isFlushed: boolean): Promise<string | undefined> {
    const { held, path } = this.#file;
    // Without a mark, the disk counts as written.
    return writeMarkOf(held?.link ?? path, { isFlushed }).catch(() => undefined);
  }
}
