/** Shares open undo logs. Opening a log a second time would cut off the record that is being written. */

import { UndoLog } from "./undo-log.ts";

/** An undo log that is open until all its users have released it. */
export type SharedLog = { log: UndoLog; release(): Promise<void> };

/** Opens each undo log once for all its users, so that a reader sees what a writer adds. */
export class OpenUndoLogs {
  readonly #open = new Map<string, { log: Promise<UndoLog>; users: number }>();

  /** Creates the log if there is none. Throws STORAGE_CORRUPT. */
  async open(path: string, sizeBytes: number): Promise<SharedLog> {
    const entry = this.#open.get(path) ?? { log: UndoLog.open(path, { sizeBytes }), users: 0 };
    this.#open.set(path, entry);
    entry.users += 1;
    const isLast = (): boolean => --entry.users === 0 && this.#open.delete(path);
    const log = await entry.log.catch((error: unknown) => {
      isLast();
      throw error;
    });
    let released: Promise<void> | undefined;
    return { log, release: () => (released ??= isLast() ? log.close() : Promise.resolve()) };
  }

  async with<T>(path: string, sizeBytes: number, work: (log: UndoLog) => Promise<T>): Promise<T> {
    const { log, release } = await this.open(path, sizeBytes);
    try {
      return await work(log);
    } finally {
      await release();
    }
  }
}
