/**
 * Sends a recovery point to the destination before a long migration, while the guest uses its own disks (POINTS.md
 * §22.13). The operator sees that as the first pass of pre-copy.
 */

import { messageOf } from "../../../../protocol/errors.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../../protocol/units.ts";
import { untilAborted } from "../../../../storage/turns.ts";
import type { Forecast, MigrationSummary } from "../../../contract/api.ts";
import { PointTally } from "../../replication/point-tally.ts";
import type { CopyAhead, Replication } from "../../replication/replication.ts";
import { retrying } from "../../transfer/connection.ts";
import type { MigrationPlace } from "../migration-place.ts";
import { beginsWithPoint, type LongCopyDeps } from "./long-copy.ts";
import type { OutgoingDeps } from "./outgoing-deps.ts";
import { Prelude } from "./prelude.ts";
import type { SourceFigures } from "./source-figures.ts";

export type PointFirstDeps = OutgoingDeps & LongCopyDeps & { replication: Pick<Replication, "copyAhead"> };

const PROGRESS_EVERY_MS = 250;
const RATE_WINDOW_MS = 1000;
/** Pre-copy takes over after this many attempts in a row that got no further, although the destination answers. */
const VAIN_ATTEMPTS_MAX = 5;

export class PointFirst extends Prelude {
  readonly #deps: PointFirstDeps;
  readonly #tally = new PointTally();
  readonly #copy: CopyAhead;
  #durationMs = 0;
  #rate = { atMs: 0, bytes: 0, bytesPerSecond: 0 };
  #leftBytes: number | undefined;
  #blocksBefore = 0;
  #vainAttempts = 0;

  constructor(deps: PointFirstDeps, place: MigrationPlace) {
    super(deps, place);
    this.#deps = deps;
    const migration = { limiter: this.limiter, tally: this.#tally };
    this.#copy = { host: place.record.destination, name: place.names.to, ended: place.signal, migration };
  }

  /** Never rejects: the migration itself reports what is wrong with the VM or the destination. */
  async isWorthwhile(): Promise<boolean> {
    const { domain, destination: host, options } = this.place.record;
    // Only pre-copy can keep a deadline, or slow the guest's writes.
    const { withinSeconds, writeSlowdownMax } = { ...this.#deps.limits, ...options };
    if (withinSeconds !== undefined || writeSlowdownMax) return false;
    return this.#deps.domains
      .mine(domain)
      .then((record) => beginsWithPoint(this.#deps, record, { host, limiter: this.limiter }))
      .catch(() => false);
  }

  /**
   * Resolves when the destination has the point, or takes none. `linkChanged` is called when the link is lost or is back.
   * Throws the error that took the migration off the queue.
   */
  async send(linkChanged: () => void): Promise<void> {
    const { clock } = this.#deps;
    const beganMs = clock.nowMs();
    this.#rate.atMs = beganMs;
    const timer = setInterval(() => this.#look(linkChanged), PROGRESS_EVERY_MS);
    try {
      await retrying(() => this.#attempt(linkChanged), {
        signal: this.place.signal,
        goesOnAfter: () => true,
      });
    } finally {
      clearInterval(timer);
      this.place.isResting = false;
      this.#durationMs = clock.nowMs() - beganMs;
    }
  }

  summary(): MigrationSummary {
    const { linkBytes, contentBytes, method } = this.#tally;
    const { bytesPerSecond } = this.#rate;
    // Assume that the remaining blocks compress as well as those that were sent.
    const share = contentBytes === 0 ? 1 : Math.min(1, linkBytes / contentBytes);
    const leftBytes = Math.ceil((this.#leftBytes ?? 0) * share);
    const isCopying = this.#leftBytes !== undefined && !this.#tally.isComparing;
    return {
      ...this.emptySummary(),
      phase: isCopying ? "pre-copy" : method === undefined ? "negotiating" : "reconciling",
      connected: !this.place.isResting,
      iteration: isCopying ? 1 : 0,
      sentBytes: linkBytes,
      totalBytes: linkBytes + leftBytes,
      remainingBlocks: blockCountOf(this.#leftBytes ?? 0),
      rateBytesPerSecond: bytesPerSecond,
      ...(isCopying && bytesPerSecond > 0 && { etaSeconds: leftBytes / bytesPerSecond }),
    };
  }

  /** Adds the point to the progress of the migration that follows it. */
  inSummary(summary: MigrationSummary): MigrationSummary {
    const { linkBytes, method } = this.#tally;
    if (method === undefined) return summary;
    return {
      ...summary,
      ...this.#inCourse(summary),
      iteration: summary.iteration + 1,
      sentBytes: summary.sentBytes + linkBytes,
      totalBytes: (summary.totalBytes ?? summary.sentBytes) + linkBytes,
    };
  }

  /** Adds the point to the figures of the migration that has followed it. */
  inFigures<Figures extends SourceFigures>(figures: Figures): Figures {
    const { method, linkBytes, contentBytes, comparedBytes, blocksChanged, blocksResent } = this.#tally;
    if (method === undefined) return figures;
    return {
      ...figures,
      ...method,
      ...this.#inCourse(figures),
      diskBytesSent: figures.diskBytesSent + linkBytes,
      diskContentBytes: (figures.diskContentBytes ?? 0) + contentBytes,
      comparedBytes: (figures.comparedBytes ?? 0) + comparedBytes,
      blocksChanged: figures.blocksChanged + blocksChanged,
      blocksResent: figures.blocksResent + blocksResent,
      bytesAllocated:
        method.rung === "allocated" ? (figures.blocksChanged + blocksChanged) * BLOCK_SIZE_BYTES : 0,
      iterations: figures.iterations + 1,
      totalMs: figures.totalMs + this.#durationMs,
    };
  }

  #inCourse({
    passes = [],
    forecast,
  }: Pick<SourceFigures, "passes" | "forecast">): Pick<SourceFigures, "passes" | "forecast"> {
    const durationMs = this.#durationMs;
    const first = { sentBytes: this.#tally.linkBytes, writtenBytes: passes[0]?.sentBytes ?? 0, durationMs };
    return { passes: [first, ...passes], ...(forecast && { forecast: delayed(forecast, durationMs) }) };
  }

  /** Rejects if another attempt should follow. */
  async #attempt(linkChanged: () => void): Promise<void> {
    const { replication, log, pointsOf } = this.#deps;
    const { signal, record } = this.place;
    const { domain, destination, migration } = record;
    try {
      await replication.copyAhead(domain, this.#copy);
    } catch (error) {
      signal.throwIfAborted();
      if (this.#tally.method !== undefined) {
        // A host that has left the cluster is not waited for.
        const isSilent = pointsOf(destination, domain).then(
          (held) => held === undefined,
          () => false,
        );
        this.place.isResting = await untilAborted(isSilent, signal);
        linkChanged();
        if (this.place.isResting || !this.#isInVain()) throw error;
      }
      log.info("a migration goes on without its point", { migration, domain, reason: messageOf(error) });
    }
  }

  /** Counts a failed attempt. One that had sent all passes got no further: its snapshot may be refused for hours. */
  #isInVain(): boolean {
    const { blocksChanged, hasLostBlocks } = this.#tally;
    this.#vainAttempts = hasLostBlocks && blocksChanged > this.#blocksBefore ? 0 : this.#vainAttempts + 1;
    this.#blocksBefore = blocksChanged;
    return this.#vainAttempts >= VAIN_ATTEMPTS_MAX;
  }

  #look(linkChanged: () => void): void {
    const atMs = this.#deps.clock.nowMs();
    const { linkBytes: bytes, isComparing } = this.#tally;
    if (atMs - this.#rate.atMs >= RATE_WINDOW_MS)
      this.#rate = {
        atMs,
        bytes,
        bytesPerSecond: ((bytes - this.#rate.bytes) * 1000) / (atMs - this.#rate.atMs),
      };
    const leftBytes = this.#copy.leftBytes?.();
    if (!isComparing) this.#leftBytes = leftBytes ?? this.#leftBytes;
    if (leftBytes !== undefined && this.place.isResting) {
      this.place.isResting = false;
      linkChanged();
    }
    this.place.tell();
  }
}

function delayed({ total, ...forecast }: Forecast, ms: number): Forecast {
  const { likelyMs, lowMs, highMs } = total;
  return {
    ...forecast,
    total: { ...total, likelyMs: likelyMs + ms, lowMs: lowMs + ms, highMs: highMs + ms },
  };
}
