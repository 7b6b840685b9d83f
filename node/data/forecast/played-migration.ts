/**
 * Calculates how a migration would go, pass by pass, without moving anything. It uses the rules by which the migration
 * itself decides, so forecasts stay right when a rule or a limit changes. This takes microseconds.
 */

import {
  type PauseRules,
  SLOWED_SHARE_OF_GOAL,
  STUCK_ROUNDS_MAX,
  STUCK_SHRINK,
  slowingFactor,
} from "../../../protocol/pause-policy.ts";
import { isOutrun, type PrecopyLimits, precopyPolicy } from "../../../protocol/precopy-policy.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { Forecast } from "../../contract/api.ts";
import { rewrittenShare, type Writes, writtenIn } from "./writes.ts";

type BusyGuest = {
  /** The memory that is left when passes at the present speed no longer shrink it. */
  restBytes: number;
  /** The fraction of its CPU time that the guest has now, and the lowest to which it can be slowed. */
  cpuShare: number;
  cpuShareMin: number;
  /** Returns the duration of a pass that sends `bytes` of memory. */
  passMs(bytes: number): number;
  pauseMs(restBytes: number): number;
  /** Returns how many bytes of memory the guest dirties in `ms` when it is not throttled. */
  writtenIn(ms: number): number;
};

/** The assumed lowest CPU share of a throttled guest, until one is measured: 1 ms per 500 ms of one busy core. */
const CPU_SHARE_MIN = 0.002;
/** Keeps the calculation short whatever the figures are. */
const PASSES_MAX = 100;

/** How much data a migration has to read and to send. */
export type Load = {
  vbdsBytes: number;
  /** How much of the disks must be read before the first block is sent, to compare copies or to leave out zeroes. */
  readBytes: number;
  diskBytes: number;
  memoryBytes: number;
  /** The most memory that the guest can change during a pass, if that is more than `memoryBytes`. */
  changingBytesMax?: number;
};

/** The rates of the link and of the disks, and how much the guest writes. */
export type Conditions = {
  readBytesPerMs: number;
  linkBytesPerMs: number;
  memoryBytesPerMs: number;
  diskWrites: Writes;
  memoryWrites: Writes;
  roundTripMs: number;
  /** The fraction of its CPU time that the guest has now, if it is slowed; and the lowest possible, if that is known. */
  cpuShare?: number;
  cpuShareMin?: number;
};

export type Rules = PrecopyLimits & { readonly hotSendsMax: number };

export type Played = {
  totalMs: number;
  downtimeMs: number;
  /** How much of the disks is sent only after the handover. */
  leftBytes: number;
  /** True if the guest writes to its disks at least as fast as the link can send. */
  isOutrun: boolean;
  busy?: NonNullable<Forecast["busy"]>;
};

/** A migration needs this many round trips to connect and to agree on what to send. */
const OPENING_ROUND_TRIPS = 3;
const HANDOVER_ROUND_TRIPS = 2;

/**
 * The copying of the memory ends when the rest takes no more than 20 ms, when passes no longer make it smaller, or
 * after too many passes. Each hypervisor has its own limits; these are close to all of them.
 */
const MEMORY_REST_MS = 20;
const MEMORY_REST_BYTES_MIN = 1 << 20;
const MEMORY_SHRINK_RATIO = 0.9;
const MEMORY_PASSES_MAX = 30;

/** The size of one position in an encoded bitmap. */
const MARK_BYTES = 4;

/**
 * Calculates how long a migration and its downtime would take. `isDiskCopied`: the migration has already copied the
 * disks, and has begun with the memory.
 */
export function playMigration(
  load: Load,
  conditions: Conditions,
  {
    rules,
    pause,
    isDiskCopied = false,
  }: { rules: Rules; pause?: PauseRules | undefined; isDiskCopied?: boolean },
): Played {
  const { readBytesPerMs, linkBytesPerMs, memoryBytesPerMs, roundTripMs } = conditions;
  const disk = isDiskCopied
    ? { ms: 0, leftBytes: load.diskBytes, hotBytes: 0, isOutrun: false, writes: conditions.diskWrites }
    : copyDisk(load, conditions, rules);
  const memory = copyMemory(
    { ...load, diskBytes: disk.leftBytes },
    { ...conditions, diskWrites: disk.writes },
  );
  const leftBytes = Math.max(disk.hotBytes, memory.leftBytes);
  const bitmapBytes = Math.min(load.vbdsBytes / 8, leftBytes * MARK_BYTES) / BLOCK_SIZE_BYTES;
  const pauseMs = (restBytes: number): number =>
    restBytes / memoryBytesPerMs + HANDOVER_ROUND_TRIPS * roundTripMs;
  const { cpuShare = 1, cpuShareMin = CPU_SHARE_MIN, memoryWrites } = conditions;
  const { changingBytesMax = load.memoryBytes } = load;
  const isBusy = pause !== undefined && memory.restBytes > 0 && pauseMs(memory.restBytes) > pause.goalMs;
  const guest = {
    restBytes: memory.restBytes,
    cpuShare,
    cpuShareMin,
    pauseMs,
    passMs: (bytes: number) => bytes / memoryBytesPerMs + roundTripMs,
    writtenIn: (ms: number) => Math.min(changingBytesMax, writtenIn(memoryWrites, ms)),
  };
  const slowing = isBusy ? playSlowing(guest, pause) : undefined;
  const downtimeMs = pauseMs((slowing ?? memory).restBytes + bitmapBytes);
  const openingMs = isDiskCopied ? 0 : OPENING_ROUND_TRIPS * roundTripMs;
  return {
    totalMs:
      openingMs +
      load.readBytes / readBytesPerMs +
      disk.ms +
      memory.ms +
      (slowing?.busy.slowedMs ?? 0) +
      downtimeMs +
      leftBytes / linkBytesPerMs,
    downtimeMs,
    leftBytes,
    isOutrun: disk.isOutrun,
    ...(slowing && { busy: slowing.busy }),
  };
}

type CopiedDisk = {
  ms: number;
  leftBytes: number;
  /** Blocks that were sent so often that they are sent again only after the handover. */
  hotBytes: number;
  isOutrun: boolean;
  /** How the guest writes when the copying of the disks ends. The migration may have slowed its writes by then. */
  writes: Writes;
};

/**
 * Calculates the passes over the disks, until `precopyPolicy` ends them. The loop always ends, because `iterationsMax`
 * is one of the limits of `precopyPolicy`.
 */
function copyDisk(
  { diskBytes, vbdsBytes }: Load,
  { linkBytesPerMs, diskWrites, roundTripMs }: Conditions,
  rules: Rules,
): CopiedDisk {
  let [ms, sentBytes, sentInVainBytes, writeShare] = [0, 0, 0, 1];
  let toSendBytes = diskBytes;
  /**
   * The share of the used blocks that the guest has written during every pass so far. Every pass had to send these
   * blocks again.
   */
  let hotShare = 1;
  for (let iteration = 1; ; iteration++) {
    const elapsedMs = toSendBytes / linkBytesPerMs + roundTripMs;
    const writes = { ...diskWrites, bytesPerMs: diskWrites.bytesPerMs * writeShare };
    const writtenBytes = Math.min(vbdsBytes, writtenIn(writes, elapsedMs));
    hotShare *= rewrittenShare(writes, elapsedMs);
    const hotBytes = iteration < rules.hotSendsMax ? 0 : hotBytesOf(writes, hotShare);
    ms += elapsedMs;
    sentBytes += toSendBytes;
    const verdict = precopyPolicy(
      {
        iteration,
        dirtiedBlocks: writtenBytes / BLOCK_SIZE_BYTES,
        sentBlocks: toSendBytes / BLOCK_SIZE_BYTES,
        remainingBlocks: Math.max(0, writtenBytes - hotBytes) / BLOCK_SIZE_BYTES,
        leftMs: Math.max(0, writtenBytes - hotBytes) / linkBytesPerMs,
        totalSentBlocks: sentBytes / BLOCK_SIZE_BYTES,
        diskBlocks: vbdsBytes / BLOCK_SIZE_BYTES,
        writeShare,
      },
      rules,
    );
    // Half of the writes hit blocks that the pass has sent already; the other blocks are sent only after the write.
    sentInVainBytes += Math.min(writtenBytes, toSendBytes) / 2;
    const sending = {
      sentBlocks: sentBytes / BLOCK_SIZE_BYTES,
      sentInVain: sentInVainBytes / BLOCK_SIZE_BYTES,
      neededBlocks: diskBytes / BLOCK_SIZE_BYTES,
      leftMs: writtenBytes / linkBytesPerMs,
    };
    toSendBytes = Math.max(0, writtenBytes - hotBytes);
    if (isOutrun(sending, rules)) return { ms, leftBytes: toSendBytes, hotBytes, isOutrun: true, writes };
    if (verdict.decision === "stop-copying") {
      const isOutrun = verdict.reason === "dirty-rate-too-high";
      return { ms, leftBytes: toSendBytes, hotBytes, isOutrun, writes };
    }
    if (verdict.decision === "throttle") writeShare = verdict.share;
  }
}

function hotBytesOf({ bytesPerMs, settlingMs }: Writes, hotShare: number): number {
  return settlingMs === Number.POSITIVE_INFINITY ? 0 : bytesPerMs * settlingMs * hotShare;
}

/** Calculates the passes over the memory. What the guest writes to its disks meanwhile is sent too. */
function copyMemory(
  { vbdsBytes, diskBytes, memoryBytes, changingBytesMax = memoryBytes }: Load,
  { linkBytesPerMs, memoryBytesPerMs, diskWrites, memoryWrites, roundTripMs, cpuShare = 1 }: Conditions,
): { ms: number; restBytes: number; leftBytes: number } {
  const goalBytes = Math.max(MEMORY_REST_BYTES_MIN, MEMORY_REST_MS * memoryBytesPerMs);
  let ms = 0;
  let toSendBytes = memoryBytes;
  let leftBytes = diskBytes;
  for (let pass = 1; ; pass++) {
    const elapsedMs = toSendBytes / memoryBytesPerMs + leftBytes / linkBytesPerMs + roundTripMs;
    const writtenBytes = Math.min(changingBytesMax, writtenIn(memoryWrites, elapsedMs * cpuShare));
    ms += elapsedMs;
    leftBytes = Math.min(vbdsBytes, writtenIn(diskWrites, elapsedMs));
    // A guest that is slowed already goes on being slowed after this pass.
    const isStuck = cpuShare < 1 || (pass > 2 && writtenBytes > toSendBytes * MEMORY_SHRINK_RATIO);
    if (writtenBytes <= goalBytes || isStuck || pass >= MEMORY_PASSES_MAX)
      return { ms, restBytes: writtenBytes, leftBytes };
    toSendBytes = writtenBytes;
  }
}

/** Simulates throttling a guest whose downtime would be too long, by the same rules as a real migration. */
function playSlowing(
  guest: BusyGuest,
  rules: PauseRules,
): { restBytes: number; busy: NonNullable<Forecast["busy"]> } {
  const { passMs, pauseMs, writtenIn, cpuShareMin } = guest;
  const { goalMs, acceptedMs, limitMs, mayRestart } = rules;
  let { restBytes, cpuShare } = guest;
  let [slowedMs, stuckPasses, shrink] = [0, 0, cpuShare < 1 ? 0 : 1];
  const maySlow = rules.maySlow && cpuShareMin < 1;
  for (let pass = 0; maySlow && pass < PASSES_MAX && stuckPasses < STUCK_ROUNDS_MAX; pass++) {
    cpuShare = Math.max(cpuShareMin, cpuShare * slowingFactor(shrink));
    const ms = passMs(restBytes);
    const writtenBytes = writtenIn(ms * cpuShare);
    shrink = writtenBytes / Math.max(1, restBytes);
    slowedMs += ms;
    restBytes = writtenBytes;
    if (pauseMs(restBytes) <= goalMs * SLOWED_SHARE_OF_GOAL)
      return { restBytes, busy: { outcome: "slowed", slowedMs, limitMs } };
    if (cpuShare === cpuShareMin && shrink > STUCK_SHRINK) stuckPasses += 1;
  }
  const otherwise = mayRestart ? "restarts" : "stays";
  return {
    restBytes,
    busy: { outcome: pauseMs(restBytes) <= acceptedMs ? "long-pause" : otherwise, slowedMs, limitMs },
  };
}
