/**
 * One migration out of this host with its place in the queue, from the request until the end. The caller that asked for
 * it waits on `result`.
 */

import type { WaitingRecord } from "../../../storage/metadata/records.ts";
import type { HopReport } from "../../contract/api.ts";

export class MigrationPlace {
  /** Names for messages: the VM's, and the destination host's. */
  readonly names: { readonly domain: string; readonly to: string };
  record: WaitingRecord;
  /** True if `record` is stored durably, so that the migration keeps its place after a restart. */
  isStored = false;
  /** While true, the migration may not begin, even if it is first in the queue. */
  isHeld = false;
  /** The error with which the migration was taken off the queue; undefined if it was not. */
  offWith: Error | undefined;
  /** True while the migration sends layers or a point, and its link is lost. Other migrations may go first then. */
  isResting = false;
  readonly #off = new AbortController();
  readonly #result = Promise.withResolvers<HopReport>();
  readonly #listeners = new Set<() => void>();

  constructor(record: WaitingRecord, names: { domain: string; to: string }) {
    this.record = record;
    this.names = names;
    // Avoids an unhandled rejection: the caller may have gone, or belonged to an earlier process.
    this.#result.promise.catch(() => undefined);
  }

  get result(): Promise<HopReport> {
    return this.#result.promise;
  }

  /** Fires when the migration is taken off the queue. */
  get signal(): AbortSignal {
    return this.#off.signal;
  }

  takeOff(error: Error): void {
    this.offWith = error;
    this.#off.abort(error);
    this.#result.reject(error);
  }

  /** Settles `result` with what `work` returns or throws. */
  settle(work: () => HopReport | Promise<HopReport>): void {
    try {
      this.#result.resolve(work());
    } catch (error) {
      this.#result.reject(error);
    }
  }

  /**
   * Calls `listener` when the migration's progress or its place in the queue changes. Returns a function that removes
   * the listener.
   */
  onProgress(listener: () => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  tell(): void {
    for (const listener of this.#listeners) listener();
  }
}
