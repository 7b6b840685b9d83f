/**
 * Decides after each pre-copy iteration whether to run another or to begin copying the memory (PROTOCOL.md §9; the rules
 * follow Xen, and the paper on live migration by Clark et al.). Blocks that are left at the freeze are sent
 * afterwards, in post-copy, so freezing is always safe. Another iteration costs bytes on the network; freezing
 * earlier means more blocks that the guest may have to wait for.
 */

import { assert } from "./errors.ts";

/**
 * How many blocks a throttled VM may write for each block that is sent. With 0.5, each iteration has half as many
 * blocks to send as the one before.
 */
const DIRTIED_TO_SENT_GOAL = 0.5;

/**
 * Minimum sample size for `isOutrun`, as a fraction of the blocks to send. The first blocks alone are a poor sample:
 * the guest may be writing just where copying began.
 */
const SENT_SHARE_TO_JUDGE = 0.5;

export type IterationStatistics = {
  /** Number of the iteration that has just ended, from 1. */
  readonly iteration: number;
  /**
   * Blocks that the VM wrote during the iteration, and blocks sent during it. Blocks skipped because the VM had just
   * rewritten them count as sent. Otherwise a short burst of writes would look like a VM that always writes faster than
   * we send.
   */
  readonly dirtiedBlocks: number;
  readonly sentBlocks: number;
  /** Blocks that still have to be sent. Another iteration would send them. */
  readonly remainingBlocks: number;
  /** How long the link takes for them. */
  readonly leftMs: number;
  /** Blocks sent since the migration began, and the size of all its disks. */
  readonly totalSentBlocks: number;
  readonly diskBlocks: number;
  /** Fraction of its normal write rate that the VM may use; 1 when not throttled. */
  readonly writeShare: number;
};

export type PrecopyLimits = {
  readonly remainingBlocksToFreeze: number;
  readonly iterationsMax: number;
  /** At most this many blocks are sent in total, as a multiple of the disks' size. */
  readonly totalSentFactorMax: number;
  /** The largest fraction by which pre-copy may throttle the VM's writes. Undefined or 0: never throttle. */
  readonly writeSlowdownMax?: number;
  /**
   * If the guest rewrites more than this fraction of the sent blocks, the rest of the disk is left for post-copy. 1: no
   * limit.
   */
  readonly sentInVainMax: number;
  /**
   * A guest that outruns the copying ends pre-copy early only if the rest can be sent within this many seconds.
   * Otherwise the guest would depend on the source for long after the handover, and lose its data if the source fails.
   */
  readonly leftSecondsMax: number;
};

/** The progress of a disk's copy, from which `isOutrun` decides whether further copying is wasted. */
export type SendingStatistics = {
  /** Blocks sent since the migration began. A block that was sent twice counts twice. */
  readonly sentBlocks: number;
  /** How often the guest wrote to a block after it was sent, so that it has to be sent again. */
  readonly sentInVain: number;
  /** How many different blocks have to be sent in all, including those that were sent already. */
  readonly neededBlocks: number;
  /** How long the link takes for all blocks that the destination still lacks. Infinite if that is not known yet. */
  readonly leftMs: number;
};

/**
 * Whether to stop copying the disk before the handover, because the guest rewrites too many of the blocks that were
 * sent. The rest is then left for post-copy, which sends each block at most once, and none that the guest has
 * overwritten.
 *
 * Always false if the guest may be throttled, because pre-copy then catches up with the guest. Also false if post-copy
 * would take long.
 */
export function isOutrun(
  { sentBlocks, sentInVain, neededBlocks, leftMs }: SendingStatistics,
  { sentInVainMax, leftSecondsMax, remainingBlocksToFreeze, writeSlowdownMax = 0 }: PrecopyLimits,
): boolean {
  if (writeSlowdownMax > 0 || sentInVainMax >= 1 || leftMs > leftSecondsMax * 1000) return false;
  const allowed = sentInVainMax * Math.max(sentBlocks, SENT_SHARE_TO_JUDGE * neededBlocks);
  return sentInVain > Math.max(allowed, remainingBlocksToFreeze);
}

/** Why disk pre-copy ends and the memory copy begins. The first reason that applies is reported. */
export type StopReason =
  /** So few blocks are left that another round would gain nothing. */
  | "little-remains"
  /** The VM writes at least as fast as we send, so another iteration would leave as much, and post-copy is short. */
  | "dirty-rate-too-high"
  | "iteration-cap"
  | "total-sent-cap";

/** The decision after an iteration, with its reason. */
export type PrecopyVerdict =
  | { readonly decision: "iterate"; readonly reason: "converging" }
  /** Iterate, with the VM's writes limited to `share` of their normal rate. */
  | { readonly decision: "throttle"; readonly reason: "dirty-rate-too-high"; readonly share: number }
  | { readonly decision: "stop-copying"; readonly reason: StopReason };

export function precopyPolicy(statistics: IterationStatistics, limits: PrecopyLimits): PrecopyVerdict {
  for (const [name, value] of Object.entries(statistics)) assert(value >= 0, `negative ${name}`);
  const isBehind =
    isDirtyRateTooHigh(statistics) && statistics.remainingBlocks > limits.remainingBlocksToFreeze;
  const share = isBehind ? shareToKeep(statistics, limits) : undefined;
  if (share !== undefined) return { decision: "throttle", reason: "dirty-rate-too-high", share };
  const reason = reasonToStop(statistics, limits);
  if (reason !== undefined) return { decision: "stop-copying", reason };
  return { decision: "iterate", reason: "converging" };
}

/**
 * Whether the VM wrote at least as many blocks as were sent in the same time, so that another iteration would leave as
 * many. An iteration that sent nothing does not show how fast we can send.
 */
function isDirtyRateTooHigh({ dirtiedBlocks, sentBlocks }: IterationStatistics): boolean {
  return sentBlocks > 0 && dirtiedBlocks >= sentBlocks;
}

function reasonToStop(
  statistics: IterationStatistics,
  { remainingBlocksToFreeze, iterationsMax, totalSentFactorMax, leftSecondsMax }: PrecopyLimits,
): StopReason | undefined {
  const { iteration, remainingBlocks, leftMs, totalSentBlocks, diskBlocks } = statistics;
  if (remainingBlocks <= remainingBlocksToFreeze) return "little-remains";
  // With much left, go on up to the caps: the writes may be a burst, and post-copy would take long.
  if (isDirtyRateTooHigh(statistics) && leftMs <= leftSecondsMax * 1000) return "dirty-rate-too-high";
  if (iteration >= iterationsMax) return "iteration-cap";
  if (totalSentBlocks >= totalSentFactorMax * diskBlocks) return "total-sent-cap";
  return undefined;
}

/**
 * Returns to which fraction of its normal write rate the VM should be throttled, so that the next iteration leaves half
 * as many blocks as it sends. Undefined if the VM need not or may not be throttled further. One step may not be enough,
 * because a VM that writes the same blocks repeatedly dirties fewer blocks than it writes. It is then throttled further
 * after the next iteration.
 */
function shareToKeep(
  { dirtiedBlocks, sentBlocks, writeShare }: IterationStatistics,
  { writeSlowdownMax = 0 }: PrecopyLimits,
): number | undefined {
  const share = Math.max(
    1 - writeSlowdownMax,
    (writeShare * DIRTIED_TO_SENT_GOAL * sentBlocks) / dirtiedBlocks,
  );
  return share < writeShare ? share : undefined;
}
