/**
 * Passes leases straight to the fencing process while the data process is blocked on a disk. Otherwise one disk that
 * hangs would end all of the host's guests with failover.
 *
 * A host that is broken should still lose its VMs to another. So nothing is passed on for a data process that is dead,
 * stopped or spinning, nor while the disk with the journal does not answer.
 */

import { messageOf } from "../../../protocol/errors.ts";
import { readPastCache } from "../../../storage/files/hanging-disks.ts";
import { type Extensions, writeExtensions } from "../../fencing/extensions.ts";
import { readSaved } from "../../fencing/orders.ts";
import type { Log } from "../../system/log.ts";
import { isInSystemCall } from "../../system/process-start.ts";

export type LeaseBypassDeps = {
  /** The fencing process's folder. */
  folder: string;
  /** A file of the journal. */
  journalFile: string;
  dataPid(): number | undefined;
  nowMs(): number;
  log: Log;
};

/** A data process whose event loop runs answers a renewal within a second. */
const BLOCKED_AFTER_MS = 2_000;
/** The journal's disk must have answered within this time. */
const JOURNAL_WITHIN_MS = 8_000;

export class LeaseBypass {
  readonly #deps: LeaseBypassDeps;
  /** Undefined at first: an earlier daemon may have left extensions. */
  #written: Extensions | undefined;
  #journalAnsweredAtMs = -Infinity;
  #isAskingJournal = false;
  #ended: ReadonlySet<string> = new Set();

  constructor(deps: LeaseBypassDeps) {
    this.#deps = deps;
  }

  /** The time until which an extension lets the VM's guest run; 0 if it has none. */
  extendedUntilMs(domain: string): number {
    return this.#written?.[domain]?.suspendAtMs ?? 0;
  }

  /** Whether the fencing process has ended the VM's guest all the same, as one of an earlier version does. */
  wasEnded(domain: string): boolean {
    return this.#ended.has(domain);
  }

  /**
   * Call this at each tick, with all leases that this host has now. `silentMs`: how long the data process has owed the
   * answer to a renewal. Returns true if the leases were passed on.
   */
  update(leases: Extensions, { silentMs }: { silentMs: number }): boolean {
    const { folder, log } = this.#deps;
    const isNeeded = silentMs >= BLOCKED_AFTER_MS && this.#isOnlyBlocked();
    if (isNeeded) this.#ended = endedGuestsIn(folder);
    const next = isNeeded ? leases : this.#stillValid(leases);
    if (JSON.stringify(next) === JSON.stringify(this.#written)) return isNeeded;
    try {
      writeExtensions(folder, next);
    } catch (error) {
      log.warn("leases could not be passed to the fencing process", { reason: messageOf(error) });
      return false;
    }
    if (isNeeded && Object.keys(this.#written ?? {}).length === 0)
      log.warn("the data process waits for a disk; guests with failover keep their leases");
    this.#written = next;
    return isNeeded;
  }

  /** Drops the extensions that have expired, and those whose lease was revoked or shortened. */
  #stillValid(leases: Extensions): Extensions {
    const nowMs = this.#deps.nowMs();
    return Object.fromEntries(
      Object.entries(this.#written ?? {}).filter(
        ([domain, { endAtMs }]) => nowMs < endAtMs && endAtMs <= (leases[domain]?.endAtMs ?? 0),
      ),
    );
  }

  #isOnlyBlocked(): boolean {
    const { dataPid, nowMs } = this.#deps;
    if (!this.#isAskingJournal) void this.#askJournal();
    const pid = dataPid();
    return (
      pid !== undefined && isInSystemCall(pid) && nowMs() - this.#journalAnsweredAtMs < JOURNAL_WITHIN_MS
    );
  }

  async #askJournal(): Promise<void> {
    this.#isAskingJournal = true;
    // An error is an answer too: some file systems have no direct I/O.
    await readPastCache(this.#deps.journalFile).catch(() => undefined);
    this.#journalAnsweredAtMs = this.#deps.nowMs();
    this.#isAskingJournal = false;
  }
}

function endedGuestsIn(folder: string): Set<string> {
  const { order, endedAtMs } = readSaved(folder);
  const ended = Object.entries(order.wicks).filter(
    ([domain, { startedAtMs }]) => (endedAtMs[domain] ?? 0) > startedAtMs,
  );
  return new Set(ended.map(([domain]) => domain));
}
