/**
 * Notices another program's write to the files of a guest that has ended by itself. They have no identity until they are
 * closed cleanly, so this notes their times when the daemon learns of the end.
 */

import { stat } from "node:fs/promises";
import type { VbdRecord } from "../../../../storage/metadata/records.ts";
import { untilAborted } from "../../../../storage/queues.ts";

type File = Pick<VbdRecord, "path">;

const PATIENCE_MS = 200;

export class CrashNotes {
  /** By VM, and then by path. */
  readonly #marks = new Map<string, Map<string, Promise<string>>>();

  /** Waits only briefly for a file that hangs. Its mark then counts from its answer on. */
  async note(domain: string, files: readonly File[]): Promise<void> {
    const marks = new Map(files.map(({ path }) => [path, markOf(path)]));
    this.#marks.set(domain, marks);
    await untilAborted(Promise.all(marks.values()), AbortSignal.timeout(PATIENCE_MS)).catch(() => undefined);
  }

  /** Whether a file was written or replaced since its note. Forgets the note, because the caller writes next. */
  async take(domain: string, files: readonly File[]): Promise<boolean> {
    const marks = this.#marks.get(domain);
    this.forget(domain);
    for (const { path } of files)
      if (marks?.has(path) && (await marks.get(path)) !== (await markOf(path))) return true;
    return false;
  }

  has(domain: string): boolean {
    return this.#marks.has(domain);
  }

  forget(domain: string): void {
    this.#marks.delete(domain);
  }
}

/** A device has no such time: its node is made anew at each boot. */
function markOf(path: string): Promise<string> {
  return stat(path, { bigint: true }).then(
    (info) => (info.isFile() ? `${info.ino} ${info.mtimeNs}` : "no file"),
    () => "missing",
  );
}
