/** Measures one migration at its source, for the forecasts of later ones. */

import type { SourceState, Trip } from "../../../protocol/source-state.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import {
  type MoveOutcome,
  PASSES_MAX,
  type Transfer,
} from "../../../storage/metadata/forecast-repository.ts";
import type { HopReport } from "../../contract/api.ts";
import type { Clock } from "../../system/clock.ts";
import type { Errand } from "./forecast.ts";

/**
 * Only longer waits are subtracted from the time that a migration took. Shorter ones are a part of every migration: it
 * connects, and asks whether the VM may come.
 */
const WAIT_MS_MIN = 2_000;
/** The present rate is measured over this time. */
const RATE_WINDOW_MS = 10_000;
const RATE_EVERY_MS = 500;

/** The minimum amount of resent memory needed to estimate its compression ratio. */
const RESENT_BYTES_MIN = 4 << 20;

/**
 * The phases in the order in which a migration goes through them. It only returns to an earlier one if it has to
 * begin anew.
 */
const ORDER = ["negotiating", "reconciling", "pre-copy", "memory-copy", "freezing"] as const;
type Stage = (typeof ORDER)[number];

export type SentSoFar = { memorySent(): number; zeroesSent(): number };

export class MoveMeter {
  readonly #clock: Clock;
  readonly #memorySent: () => number;
  readonly #zeroesSent: () => number;
  /** The size of the zero blocks that were sent before the migration began anew. */
  #zeroesBefore = 0;
  readonly #enteredMs: Partial<Record<Stage, number>> = {};
  #stage: Stage = "negotiating";
  #hasBegunAnew = false;
  #waitsSinceMs: number | undefined;
  #waitedMs = 0;
  #lackedBytes = 0;
  #diskSentBytes = 0;
  #roundStartedAtMs: number | undefined;
  readonly #diskWrites: Transfer[] = [];
  #memoryPassMs: number | undefined;
  #memoryBeganMs: number | undefined;
  readonly #memoryWrites: Transfer[] = [];
  #memoryRewrittenBytes = 0;
  #memoryAtFreezeBytes = 0;
  #firstPassBytes: number | undefined;
  /** The state at the end of the last memory pass: the bytes left, the guest's CPU share, and the bytes sent. */
  #lastPass = { restBytes: 0, cpuShare: 1, sentBytes: 0 };
  #wasSlowed = false;
  readonly #sent: { atMs: number; bytes: number }[] = [];

  /**
   * `memorySent`: how many bytes of memory were sent so far. `zeroesSent`: the size of the zero blocks that were sent
   * so far, which take almost nothing of the link.
   */
  constructor(clock: Clock, { memorySent, zeroesSent }: SentSoFar) {
    this.#clock = clock;
    this.#memorySent = memorySent;
    this.#zeroesSent = zeroesSent;
  }

  /** Call this after each step of the migration's state machine. */
  observe(state: SourceState): void {
    const nowMs = this.#clock.nowMs();
    const trip = "trip" in state ? state.trip : undefined;
    this.#watchLink("link" in state && state.phase !== "post-copy" ? state.link === "up" : true, nowMs);
    if (trip !== undefined) this.#look(trip, nowMs);
    const stage = ORDER.find((each) => each === state.phase);
    if (stage === undefined || stage === this.#stage) return;
    if (ORDER.indexOf(stage) < ORDER.indexOf(this.#stage)) {
      this.#hasBegunAnew = true;
      this.#zeroesBefore = this.#zeroesSent();
    }
    this.#stage = stage;
    this.#enteredMs[stage] = nowMs;
    if (stage === "pre-copy" && trip !== undefined) this.#lackedBytes = leftBytesOf(trip);
    if (stage === "memory-copy" && trip !== undefined) this.#diskSentBytes = this.#sentBytesOf(trip);
    if (stage === "freezing") this.#memoryAtFreezeBytes = this.#memorySent();
  }

  /** Call this when the copying of the memory begins. `waitedMs`: how long the migration had to wait for that. */
  memoryBegins(waitedMs: number): void {
    this.#waitedMs += waitedMs;
    this.#memoryBeganMs = this.#clock.nowMs();
    this.#memoryPassMs = this.#memoryBeganMs;
  }

  /**
   * Call this when a pass over the memory has ended. `bytes`: how much of the memory the guest wrote during the pass.
   * `cpuShare`: the fraction of its CPU time that it had.
   */
  memoryPassed(bytes: number, cpuShare = 1): void {
    const nowMs = this.#clock.nowMs();
    if (this.#memoryWrites.length < PASSES_MAX)
      this.#memoryWrites.push({ ms: (nowMs - (this.#memoryPassMs ?? nowMs)) * cpuShare, bytes });
    this.#memoryPassMs = nowMs;
    this.#memoryRewrittenBytes += bytes;
    this.#lastPass = { restBytes: bytes, cpuShare, sentBytes: this.#memorySent() };
    this.#firstPassBytes ??= this.#lastPass.sentBytes;
    this.#wasSlowed ||= cpuShare < 1;
  }

  /**
   * What the guest wrote during the passes over its memory, and what is left of the present one, in bytes on the wire.
   * Undefined during the first pass.
   */
  get memoryPasses(): { writes: readonly Transfer[]; restBytes: number; cpuShare: number } | undefined {
    if (this.#firstPassBytes === undefined) return undefined;
    const { restBytes, cpuShare, sentBytes } = this.#lastPass;
    const resentBytes = this.#memoryRewrittenBytes - restBytes;
    const share =
      resentBytes < RESENT_BYTES_MIN ? 1 : Math.min(1, (sentBytes - this.#firstPassBytes) / resentBytes);
    return {
      writes: this.#memoryWrites.map(({ ms, bytes }) => ({ ms, bytes: bytes * share })),
      restBytes: Math.max(0, restBytes * share - (this.#memorySent() - sentBytes)),
      cpuShare,
    };
  }

  /** Like `outcome`, for a migration that has failed. Undefined unless a pass over the memory had ended. */
  untilFailure(errand: Errand): MoveOutcome | undefined {
    if (this.#firstPassBytes === undefined) return undefined;
    this.#enteredMs.freezing = this.#memoryPassMs!;
    this.#memoryAtFreezeBytes = this.#lastPass.sentBytes;
    return this.outcome({ totalMs: 0, downtimeMs: 0 }, errand);
  }

  get memorySentBytes(): number {
    return this.#memorySent();
  }

  /** For each pass over the disks so far: how long it took, and how much the guest wrote to them meanwhile. */
  get diskWrites(): readonly Transfer[] {
    return this.#diskWrites;
  }

  /** The rate at which the migration has sent in the last seconds; undefined while nothing was sent. */
  get bytesPerMs(): number | undefined {
    const [first, last] = [this.#sent[0], this.#sent.at(-1)];
    if (first === undefined || last === undefined || last.bytes === first.bytes) return undefined;
    return (last.bytes - first.bytes) / (last.atMs - first.atMs);
  }

  /**
   * Returns what was measured, for later forecasts. Undefined if the migration had to begin anew on its way, because
   * its figures then say little.
   */
  outcome(
    { totalMs, downtimeMs }: Pick<HopReport, "totalMs" | "downtimeMs">,
    errand: Errand,
  ): MoveOutcome | undefined {
    const { reconciling, "pre-copy": preCopyMs, "memory-copy": memoryMs, freezing } = this.#enteredMs;
    if (this.#hasBegunAnew || preCopyMs === undefined || memoryMs === undefined || freezing === undefined)
      return undefined;
    const waitedMs = this.#waitedMs > WAIT_MS_MIN ? this.#waitedMs : 0;
    const sentBytes = this.#memoryAtFreezeBytes;
    const lastRestBytes = this.#memoryWrites.at(-1)?.bytes ?? 0;
    // For a busy guest, resent memory dominates the total. Its first pass is long enough to be measured directly.
    const isBusy = this.#memoryRewrittenBytes > Math.max(RESENT_BYTES_MIN, 2 * (this.#firstPassBytes ?? 0));
    const resentBytes = Math.max(0, this.#memoryRewrittenBytes - lastRestBytes);
    return {
      totalMs: Math.max(0, totalMs - waitedMs),
      downtimeMs,
      read: { ms: preCopyMs - (reconciling ?? preCopyMs), bytes: errand.readBytes },
      isCompared: errand.isCompared,
      vbdsBytes: errand.vbdsBytes,
      lackedBytes: this.#lackedBytes,
      disk: { ms: memoryMs - preCopyMs, bytes: this.#diskSentBytes },
      ...(Number.isFinite(errand.bytesPerMsMax) && { bytesPerMsMax: errand.bytesPerMsMax }),
      diskWrites: this.#diskWrites,
      memorySizeBytes: errand.memorySizeBytes,
      memory: { ms: freezing - (this.#memoryBeganMs ?? memoryMs), bytes: sentBytes },
      // `resentBytes` may be too large: it counts all pages that the guest has written, but the hypervisor does not
      // send a page again if its contents have not changed. So subtract at most three quarters.
      firstPassBytes: isBusy ? this.#firstPassBytes! : Math.max(sentBytes / 4, sentBytes - resentBytes),
      memoryWrites: [...(this.memoryPasses?.writes ?? [])],
      ...(this.#wasSlowed && { wasSlowed: true }),
    };
  }

  #watchLink(isUp: boolean, nowMs: number): void {
    if (!isUp) this.#waitsSinceMs ??= nowMs;
    else if (this.#waitsSinceMs !== undefined) {
      this.#waitedMs += nowMs - this.#waitsSinceMs;
      this.#waitsSinceMs = undefined;
    }
  }

  #look(trip: Trip, nowMs: number): void {
    const { roundStartedAtMs } = trip;
    const before = this.#roundStartedAtMs;
    // A new round begins when all blocks have arrived. So the blocks that are left now were written during the last
    // round.
    if (before !== undefined && roundStartedAtMs > before && this.#diskWrites.length < PASSES_MAX)
      this.#diskWrites.push({ ms: roundStartedAtMs - before, bytes: leftBytesOf(trip) });
    this.#roundStartedAtMs = roundStartedAtMs;
    const last = this.#sent.at(-1);
    if (last !== undefined && nowMs - last.atMs < RATE_EVERY_MS) return;
    const bytes = this.#sentBytesOf(trip) + this.#memorySent();
    // After a lost connection the migration counts from 0 again, so the earlier figures say nothing any more.
    if (last !== undefined && bytes < last.bytes) this.#sent.length = 0;
    this.#sent.push({ atMs: nowMs, bytes });
    while (nowMs - this.#sent[0]!.atMs > RATE_WINDOW_MS) this.#sent.shift();
  }

  #sentBytesOf({ sender }: Trip): number {
    return Math.max(0, sender.sentBlocks * BLOCK_SIZE_BYTES - (this.#zeroesSent() - this.#zeroesBefore));
  }
}

/** Returns how many bytes of the disks the destination lacks, including those that are on their way. */
export function leftBytesOf({ sender }: Pick<Trip, "sender">): number {
  return (sender.remainingBlocks + sender.inFlightBlocks) * BLOCK_SIZE_BYTES;
}
