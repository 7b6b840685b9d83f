/**
 * Decides when a guest may be frozen: only if the predicted pause fits. See PROTOCOL.md §4.8.
 *
 *   watching ──the rest is too large, and passes do not shrink it──▶ slowing ──the lowest cap does not help──▶ spent
 *
 * While `watching`, the guest is frozen when its hypervisor would freeze it, if the pause is within the goal. While
 * `slowing`, it is frozen as soon as the pause fits. When slowing is `spent` or not allowed, a pause up to the limit is
 * accepted. Otherwise the migration gives up, and the guest has never stopped.
 */

import {
  type PauseRules,
  SLOWED_SHARE_OF_GOAL,
  STUCK_ROUNDS_MAX,
  STUCK_SHRINK,
  slowingFactor,
} from "../../../../../protocol/pause-policy.ts";
import type { Progress } from "../../../../contract/api.ts";
import type { MemoryPass } from "../../../../hypervisors/memory-passes.ts";
import type { Log } from "../../../../system/log.ts";
import type { MemoryGauge, StreamOffsets } from "./memory-gauge.ts";
import type { Slowdown } from "./slowdown.ts";

export type JudgeDeps = {
  rules: PauseRules;
  offsets: StreamOffsets;
  gauge: MemoryGauge;
  slowdown: Slowdown;
  /** How long the hypervisor probably needs to stop the guest here and to start it there. */
  switchMs: number;
  log: Pick<Log, "info">;
  nowMs(): number;
  /** Called after each pass, and when the guest becomes ready between two passes. */
  tell(isReady: boolean): void;
  /** Called once, if the guest cannot move within the limit. */
  giveUp(pauseMs: number): void;
};

/** Passes are judged in rounds of at least this length: a shorter time says too little about the link and the guest. */
const ROUND_MS = 1_000;
const HANDOVER_ROUND_TRIPS = 2;
/**
 * Limits the memory in flight, which a frozen guest has to wait for; an idle guest may be stopped at any time. The
 * limit is what the link carries in `shareOfGoal` of the downtime goal, or in `roundTrips` round trips.
 */
const WINDOW = { shareOfGoal: 0.25, msMax: 500, roundTrips: 4, bytesMin: 64 << 10, firstBytes: 1 << 20 };
/**
 * Limits for estimating stream bytes per dirty byte. A pass below `passBytesMin` is too small to measure. `comparedMin`
 * holds while the hypervisor sends changes: those of one word take 1/200 of a page.
 */
const DENSITY = { passBytesMin: 2 << 20, min: 1 / 8, comparedMin: 1 / 256 };

/** `leftBytes` and `endOffset`: what was left, and where the stream had got to, when the round began. */
type Round = { atMs: number; leftBytes: number; endOffset: number; hasConverged: boolean };

export class FreezeJudge {
  readonly #deps: JudgeDeps;
  #stage: "watching" | "slowing" | "spent" | "given-up" = "watching";
  #pass: MemoryPass | undefined;
  /** The stream's length at the end of the last pass, with what the hypervisor still had in its buffers. */
  #endOffset = 0;
  /** Bytes of the stream for each byte of changed memory: a hypervisor may leave out zeroes and unchanged parts. */
  #density = 1;
  #round: Round | undefined;
  /** The least memory left since throttling reached its maximum, and the number of rounds without improvement. */
  #floor = { leftBytes: Number.POSITIVE_INFINITY, stuckRounds: 0 };
  #windowBytes: number;
  #isReady = false;
  #isFreezing = false;
  /** True while the link is down or the guest is stopped. Slowing would then be of no use. */
  #isResting = false;
  #becomesReady = Promise.withResolvers<void>();

  constructor(deps: JudgeDeps) {
    this.#deps = deps;
    this.#windowBytes = this.#nextWindow();
  }

  /** True if the guest must be frozen at once: after another pass, too much dirty memory may be left. */
  get isUrgent(): boolean {
    return this.#stage !== "watching";
  }

  /** True while the hypervisor has to wait, because enough memory is in flight. */
  get isWindowFull(): boolean {
    const { producedBytes, takenBytes } = this.#deps.offsets;
    return producedBytes - takenBytes >= this.#windowBytes;
  }

  /** The maximum amount of dirty memory at which the guest may be frozen now. */
  get restBytesMax(): number {
    const ms = this.#budgetMs - this.#handoverMs;
    if (ms <= 0) return 0;
    const streamBytes = Math.max(0, this.#deps.gauge.bytesIn(ms) - this.#inFlightBytes);
    return Math.min(streamBytes / this.#density, ms * this.#comparedPerMs);
  }

  /** Returns the progress of the memory passes; undefined until the first pass has ended. */
  progress(): Progress["memoryPass"] {
    if (this.#pass === undefined || this.#pass.isHeld) return undefined;
    const { isCapped, share } = this.#deps.slowdown;
    return {
      number: this.#pass.number + 1,
      leftBytes: Math.round(this.#leftBytes),
      pauseMs: Math.round(this.#pauseMs),
      ...(isCapped && share !== undefined && { cpuShare: share }),
    };
  }

  /** Call this after each pass over the memory. */
  passed(pass: MemoryPass): void {
    this.#note(pass);
    if (!pass.isHeld && !this.#isResting) this.#judge(pass);
    this.#settle();
    this.#deps.tell(this.#isReady);
  }

  /** Call this when the destination has taken more of the stream. */
  taken(): void {
    const { gauge, offsets } = this.#deps;
    gauge.taken();
    // Small passes leave the link idle, and make it look slow. So only a backlog narrows the window: otherwise the last
    // memory of a frozen guest would wait for round trips.
    const bytes = this.#nextWindow();
    const hasBacklog = offsets.producedBytes - offsets.takenBytes > bytes && !this.#isResting;
    if (hasBacklog || bytes > this.#windowBytes) this.#windowBytes = bytes;
    // Check again now: an idle guest makes no further pass that would cause a check.
    if (!this.#isReady) this.#lookAgain();
  }

  /** Resolves when the guest may be frozen, at once if it may now. Call this just before the freeze. */
  async beforeFreeze(): Promise<void> {
    this.#settle();
    if (!this.#isReady) await this.#becomesReady.promise;
    this.#isFreezing = true;
  }

  /** Lifts the CPU limit until `goOn`. Call this when the link is lost, the guest has stopped, or the stream ends. */
  rest(): Promise<void> {
    this.#isResting = true;
    this.#round = undefined;
    return this.#deps.slowdown.lift();
  }

  /** Forgets the last pass, because the hypervisor may restart its stream. Call this before the guest is unfrozen. */
  thawed(): void {
    this.#pass = undefined;
    this.#isReady = false;
  }

  /** Call this when a stopped guest runs again while the freeze request is still pending. */
  resumed(): void {
    this.#isResting = false;
  }

  /** Call this when the stream flows again, and the guest runs. */
  goOn(): void {
    const wasResting = this.#isResting;
    this.#isResting = false;
    this.#isFreezing = false;
    // A lost link may have withdrawn a freeze before the hypervisor was asked. An idle guest makes no further pass.
    if (wasResting) this.#lookAgain();
  }

  get #inFlightBytes(): number {
    const { producedBytes, takenBytes } = this.#deps.offsets;
    return Math.max(producedBytes, this.#endOffset) - takenBytes;
  }

  /** The stream bytes still to transfer if the guest had been frozen at the end of the last pass. */
  get #leftBytes(): number {
    return (this.#pass?.remainingBytes ?? 0) * this.#density + this.#inFlightBytes;
  }

  /** The part of the pause that no slowing can shorten. */
  get #handoverMs(): number {
    const { rules, gauge, switchMs } = this.#deps;
    const talkMs = HANDOVER_ROUND_TRIPS * gauge.roundTripMs;
    // Count at most half of the goal for the handover, so that this guess alone never keeps a guest from moving. Only
    // if the operator has set a limit do the round trips count in full.
    const guessMs = Math.min(switchMs + talkMs, rules.goalMs / 2);
    return rules.isLimitChosen ? Math.max(guessMs, talkMs) : guessMs;
  }

  /** The changes of pages leave the link idle. Then the hypervisor's speed limits a pass. */
  get #comparedPerMs(): number {
    return (this.#pass?.comparedPerSecond ?? Number.POSITIVE_INFINITY) / 1000;
  }

  get #pauseMs(): number {
    const comparingMs = (this.#pass?.remainingBytes ?? 0) / this.#comparedPerMs;
    return this.#handoverMs + Math.max(comparingMs, this.#deps.gauge.msFor(this.#leftBytes));
  }

  get #budgetMs(): number {
    const { goalMs, acceptedMs } = this.#deps.rules;
    if (this.#stage === "watching") return goalMs;
    return this.#stage === "slowing" ? goalMs * SLOWED_SHARE_OF_GOAL : acceptedMs;
  }

  get #fits(): boolean {
    return this.#pauseMs <= this.#budgetMs;
  }

  #nextWindow(): number {
    const { gauge, rules } = this.#deps;
    const ms = Math.min(WINDOW.msMax, rules.goalMs * WINDOW.shareOfGoal);
    const bytes = gauge.bytesIn(Math.max(ms, WINDOW.roundTrips * gauge.roundTripMs));
    return Math.max(WINDOW.bytesMin, gauge.isMeasured ? bytes : Math.min(bytes, WINDOW.firstBytes));
  }

  #note(pass: MemoryPass): void {
    const endOffset = this.#deps.offsets.producedBytes + (pass.bufferedBytes ?? 0);
    const passBytes = this.#pass?.remainingBytes ?? 0;
    const densityMin = pass.comparedPerSecond === undefined ? DENSITY.min : DENSITY.comparedMin;
    // Do not measure during a freeze: hypervisors then report a pass before they have sent all of the previous one.
    if (!this.#isFreezing && passBytes >= DENSITY.passBytesMin)
      this.#density = Math.min(1, Math.max(densityMin, (endOffset - this.#endOffset) / passBytes));
    this.#endOffset = pass.bufferedBytes === undefined ? Math.max(this.#endOffset, endOffset) : endOffset;
    this.#pass = pass;
  }

  #judge({ converged, isLast }: MemoryPass): void {
    const { slowdown, nowMs, offsets } = this.#deps;
    // Slow the guest again, as much as before: its CPU limit was lifted while the link was down.
    if (!slowdown.isCapped && slowdown.share !== undefined && !this.#fits) void slowdown.tighten(1);
    const round = this.#round;
    if (round !== undefined) round.hasConverged ||= converged;
    const isOver =
      round !== undefined && nowMs() - round.atMs >= ROUND_MS && offsets.takenBytes >= round.endOffset;
    if (round !== undefined && !isOver && !isLast) return;
    const leftBytes = this.#leftBytes;
    this.#round = { atMs: nowMs(), leftBytes, endOffset: this.#endOffset, hasConverged: false };
    if (this.#fits && !isLast) return;
    this.#deps.log.info("the pause would be too long", { ...this.progress(), converged, stage: this.#stage });
    if (isLast) this.#help(1, { hasConverged: true, weight: STUCK_ROUNDS_MAX - 1 });
    else if (round !== undefined)
      this.#help(leftBytes / Math.max(1, round.leftBytes), { ...round, weight: 1 });
  }

  /** Handles a round whose predicted downtime is too long. `weight`: how many rounds it counts as. */
  #help(shrink: number, { hasConverged, weight }: { hasConverged: boolean; weight: number }): void {
    const { rules, slowdown } = this.#deps;
    const isStuck = shrink > STUCK_SHRINK;
    if (this.#stage === "given-up" || slowdown.isChanging) return;
    if (this.#stage === "watching" && !(isStuck && hasConverged)) return;
    const canHelp = rules.maySlow && slowdown.obstacle === undefined && this.#handoverMs < this.#budgetMs;
    if (this.#stage === "spent" || !canHelp) {
      if (isStuck) this.#spend();
    } else if (slowdown.isAtFloor) {
      const floor = this.#floor;
      if (this.#leftBytes > floor.leftBytes * STUCK_SHRINK || weight > 1) floor.stuckRounds += weight;
      else floor.leftBytes = this.#leftBytes;
      if (floor.stuckRounds >= STUCK_ROUNDS_MAX) this.#spend();
    } else if (slowingFactor(shrink) < 1) void this.#slow(slowingFactor(shrink));
  }

  async #slow(factor: number): Promise<void> {
    const { slowdown } = this.#deps;
    // Check again after measuring the guest's CPU use: if the link only stalled briefly, no throttling is needed.
    await slowdown.tighten(factor, () => this.#stage === "slowing" || !this.#fits);
    if (this.#stage === "watching" && slowdown.isCapped) this.#stage = "slowing";
  }

  /** Nothing shortens the pause any more: accepts it if it is within the limit, or else gives up. */
  #spend(): void {
    if (this.#stage === "given-up") return;
    this.#stage = "spent";
    if (this.#fits) return;
    const pauseMs = this.#pauseMs;
    this.#stage = "given-up";
    this.#deps.giveUp(pauseMs);
  }

  #lookAgain(): void {
    this.#settle();
    if (this.#isReady) this.#deps.tell(true);
  }

  #settle(): void {
    const pass = this.#pass;
    if (pass === undefined) return;
    // No memory is left, so the handover alone is too long.
    if (this.#leftBytes === 0 && !this.#fits) this.#spend();
    const isDue = pass.converged || this.#stage !== "watching";
    this.#isReady = this.#stage !== "given-up" && (pass.isHeld === true || (isDue && this.#fits));
    if (!this.#isReady) return;
    this.#becomesReady.resolve();
    this.#becomesReady = Promise.withResolvers();
  }
}
