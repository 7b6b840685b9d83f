/** Notices that a VM's last backup on this host has vanished from its folder, or is back. */

import { untilAborted } from "../../../storage/queues.ts";
import type { BackupRecord } from "../../contract/api.ts";
import type { Log } from "../../system/log.ts";
import type { BackupPlaces } from "./backup-places.ts";
import type { BackupRecords } from "./backup-records.ts";

/** The pause between two looks, for each folder. */
const REST_MS = 10;
/** Callers wait this long for a look, from its start. So a mount that hangs delays only the first of them. */
const WAIT_MS = 300;

export class FolderWatch {
  readonly #records: BackupRecords;
  readonly #places: BackupPlaces;
  readonly #onNews: (news: BackupRecord) => Promise<void>;
  readonly #log: Pick<Log, "warn">;
  #looking: Promise<void> | undefined;
  #restsUntilMs = 0;

  constructor(
    { records, places }: { records: BackupRecords; places: BackupPlaces },
    onNews: (news: BackupRecord) => Promise<void>,
    log: Pick<Log, "warn">,
  ) {
    this.#records = records;
    this.#places = places;
    this.#onNews = onNews;
    this.#log = log;
  }

  /** Never rejects. */
  async look(): Promise<void> {
    if (performance.now() >= this.#restsUntilMs) {
      this.#restsUntilMs = Infinity;
      const looked = this.#lookAtAll();
      // The time limit is no error: what the look finds later is there for the next caller.
      this.#looking = untilAborted(looked, AbortSignal.timeout(WAIT_MS)).catch(() => undefined);
    }
    await this.#looking;
  }

  async #lookAtAll(): Promise<void> {
    // A backup that ends during the look is newer than this time, so the look does not count for it.
    const at = new Date().toISOString();
    const own = [...(await this.#records.all()).values()].filter(({ last }) => last?.folder !== undefined);
    const missing = new Set(await this.#places.missingAmong(own.map(({ last }) => last!.folder!)));
    for (const record of own) {
      const isMissing = missing.has(record.last!.folder!);
      if (isMissing === (record.looked?.isMissing ?? false)) continue;
      await this.#onNews({ domain: record.domain, madeAt: [], looked: { at, isMissing } }).catch((error) =>
        this.#log.warn("the state of a backup's folder cannot be stored", { error }),
      );
    }
    this.#restsUntilMs = performance.now() + REST_MS * own.length;
  }
}
