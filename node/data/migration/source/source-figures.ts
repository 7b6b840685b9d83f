/** Measures a migration at its source: the bytes and blocks that it sent, and how long the guest was frozen. */

import { BlockBitmap, populationOf } from "../../../../protocol/block-bitmap.ts";
import type { PostCopyCounts, SyncChoice, VbdIndex } from "../../../../protocol/messages.ts";
import type { SourceEvent, SourceState } from "../../../../protocol/source.ts";
import { BLOCK_SIZE_BYTES, type BlockRun } from "../../../../protocol/units.ts";
import type { HopReport, Progress } from "../../../contract/api.ts";
import type { Clock } from "../../../system/clock.ts";
import type { Connection } from "../../../transport/network.ts";
import { Bottleneck } from "./bottleneck.ts";
import { DiskPasses } from "./disk-passes.ts";
import { RepeatedBlocks } from "./repeated-blocks.ts";

export type SourceFigures = Omit<HopReport, "migration" | "domain" | "from" | "to" | "generation">;

const ZERO_COUNTS: PostCopyCounts = { pushed: 0, pulled: 0, superseded: 0, late: 0 };

/** Rates cover about the last second: an average since the start would hide a link that became slow. */
const RATE_WINDOW_MS = 1000;
/**
 * When the link has carried this many bytes, or blocks of this total size, the average number of bytes that a block
 * takes on the link is known well enough.
 */
const SHARE_KNOWN_BYTES = { link: 4 << 20, blocks: 128 << 20 };

export class SourceMeter {
  readonly bottleneck = new Bottleneck();
  readonly #clock: Clock;
  readonly #startedAtMs: number;
  readonly #repeated: RepeatedBlocks;
  /**
   * The blocks that the destination lacked: those that were sent, and those that were written during the migration.
   * Each counts once.
   */
  readonly #lacked: readonly BlockBitmap[];
  #frozenAtMs: number | undefined;
  #resumedAtMs: number | undefined;
  #endedAtMs: number | undefined;
  readonly #connections = { disk: [] as Connection[], memory: [] as Connection[] };
  readonly #passes = new DiskPasses();
  /** How many bytes of disk and memory were sent, as counted before they were compressed. */
  readonly #contentBytes = { disk: 0, memory: 0 };
  /** The total size of all sent blocks. Includes zero blocks, although their contents are not sent. */
  #blockBytes = 0;
  #blocksFound = 0;
  #comparedBytes = 0;
  #pagesFound = 0;
  #choices: readonly SyncChoice[] = [];
  #iterations = 0;
  #counts = ZERO_COUNTS;
  #writeShare = 1;
  #blocksLeft = 0;
  #rate = { atMs: 0, bytes: 0, bytesPerSecond: 0 };
  #isCopying = false;
  #dirty = { atMs: 0, blocksPerSecond: 0 };

  constructor(clock: Clock, blockCounts: readonly number[]) {
    this.#clock = clock;
    this.#startedAtMs = clock.nowMs();
    this.#repeated = new RepeatedBlocks(blockCounts);
    this.#lacked = blockCounts.map((count) => new BlockBitmap(count));
    this.#rate.atMs = this.#startedAtMs;
    this.#dirty.atMs = this.#startedAtMs;
  }

  get counts(): PostCopyCounts {
    return this.#counts;
  }

  connected(kind: "disk" | "memory", connection: Connection): void {
    this.#connections[kind].push(connection);
  }

  /**
   * Call this when blocks wait to be read. Returns a function to call when they are sent, with those that were sent
   * and the length of their contents.
   */
  blocksQueued(
    vbd: VbdIndex,
    runs: readonly BlockRun[],
  ): (sent: readonly BlockRun[], contentBytes: number) => void {
    const queued = this.#repeated.queue(vbd, runs);
    return (sent, contentBytes) => {
      this.#contentBytes.disk += contentBytes;
      this.#repeated.sent(queued, sent);
      for (const { start, count } of sent) {
        this.#blockBytes += count * BLOCK_SIZE_BYTES;
        this.#lacked[vbd]!.addRange(start, count);
      }
    };
  }

  /** Notes that this much of the disks was read to compare them with the destination's copies. */
  compared(bytes: number): void {
    this.#comparedBytes += bytes;
  }

  /** Notes that the destination had this many blocks already, so that they were not sent. */
  found(blocks: number): void {
    this.#blocksFound += blocks;
  }

  /**
   * Notes how much of the hypervisor's memory stream was sent, and how many pages were left out because the destination
   * has kept them.
   */
  memorySent(contentBytes: number, pagesFound: number): void {
    this.#contentBytes.memory += contentBytes;
    this.#pagesFound += pagesFound;
  }

  /** Notes an event before the state machine handles it, and returns it. */
  heard(event: SourceEvent): SourceEvent {
    if (event.type === "dirty") this.#repeated.written(event.blocks);
    if (event.type === "fenced") this.#repeated.written(event.dirty);
    if (event.type === "peer-lost") this.#repeated.linkLost();
    return event;
  }

  dirtied(blocks: readonly BlockBitmap[]): void {
    const count = blocks.reduce((sum, bitmap) => sum + bitmap.population, 0);
    const now = this.#clock.nowMs();
    this.#dirty = { atMs: now, blocksPerSecond: (count * 1000) / Math.max(1, now - this.#dirty.atMs) };
    this.#passes.endRound(count, { atMs: now, sentBytes: this.#bytes("disk") });
    for (const [vbd, bitmap] of blocks.entries()) this.#lacked[vbd]!.union(bitmap);
  }

  /** Notes that the VM may write only at `share` (at most 1) of its normal rate. */
  throttled(share: number): void {
    this.#writeShare = share;
  }

  /** Notes when the VM was frozen: `sinceMs` milliseconds ago. */
  frozen(sinceMs: number): void {
    this.#frozenAtMs ??= this.#clock.nowMs() - sinceMs;
  }

  thawed(): void {
    this.#frozenAtMs = undefined;
  }

  /** Call this when the destination says that the guest runs there. Only the first call counts. */
  resumed(): void {
    this.#resumedAtMs ??= this.#clock.nowMs();
  }

  /** Called after each step of the state machine; keeps figures that later phases no longer have. */
  observe(state: SourceState): void {
    this.#passes.observe(state, () => ({ atMs: this.#clock.nowMs(), sentBytes: this.#bytes("disk") }));
    if ("trip" in state && state.trip !== undefined) {
      this.#choices = state.trip.choices;
      this.#iterations = state.trip.iteration;
    }
    const isOver = state.phase === "finishing" || state.phase === "completed";
    if (state.phase === "preparing") this.#blocksLeft = populationOf(state.trip.sender.toSend);
    if (isOver) {
      this.#counts = state.counts;
      this.#endedAtMs ??= this.#clock.nowMs();
    }
  }

  report(): SourceFigures {
    const now = this.#endedAtMs ?? this.#clock.nowMs();
    const frozen = this.#frozenAtMs ?? now;
    const { rung, reason } = costliest(this.#choices);
    const lacked = populationOf(this.#lacked);
    return {
      rung,
      reason,
      diskBytesSent: this.#bytes("disk"),
      blocksChanged: lacked,
      blocksResent: this.#repeated.count,
      blocksResentAfterLoss: this.#repeated.afterLoss,
      bytesAllocated: rung === "allocated" || rung === "everything" ? lacked * BLOCK_SIZE_BYTES : 0,
      memoryBytesSent: this.#bytes("memory"),
      diskContentBytes: this.#contentBytes.disk,
      comparedBytes: this.#comparedBytes,
      blocksFound: this.#blocksFound,
      memoryContentBytes: this.#contentBytes.memory,
      pagesFound: this.#pagesFound,
      // After a restart of the source, the time of the freeze is unknown.
      downtimeMs: this.#frozenAtMs === undefined ? 0 : (this.#resumedAtMs ?? frozen) - frozen,
      disruptionMs: now - frozen,
      totalMs: now - this.#startedAtMs,
      pushed: this.#counts.pushed,
      pulled: this.#counts.pulled,
      superseded: this.#counts.superseded,
      iterations: this.#iterations,
      writeShare: this.#writeShare,
      blocksLeft: this.#blocksLeft,
      connections: { disk: this.#connectionsMax("disk"), memory: this.#connectionsMax("memory") },
      ...this.bottleneck.report(),
      passes: this.#passes.ended(),
    };
  }

  progress(state: SourceState): Progress {
    const now = this.#clock.nowMs();
    const disk = this.#bytes("disk");
    const memory = this.#bytes("memory");
    if (state.phase === "pre-copy" && !this.#isCopying) {
      // Before pre-copy the hosts exchange only a few messages, which say nothing of the link's rate.
      this.#isCopying = true;
      this.#rate = { atMs: now, bytes: disk + memory, bytesPerSecond: 0 };
    }
    if (now - this.#rate.atMs >= RATE_WINDOW_MS) {
      const bytesPerSecond = ((disk + memory - this.#rate.bytes) * 1000) / (now - this.#rate.atMs);
      this.#rate = { atMs: now, bytes: disk + memory, bytesPerSecond };
    }
    const trip = "trip" in state ? state.trip : undefined;
    const sender = "sender" in state ? state.sender : trip?.sender;
    // Blocks that are on their way count too: on a slow link, they wait in buffers for many seconds.
    const unstored = sender === undefined ? 0 : sender.remainingBlocks + sender.inFlightBlocks;
    const remainingBlocks = unstored + populationOf(trip?.written ?? []);
    const share = this.#linkShare;
    const remainingBytes = Math.ceil(remainingBlocks * BLOCK_SIZE_BYTES * share);
    const dirtyRate = this.#dirty.blocksPerSecond * BLOCK_SIZE_BYTES;
    const gain = this.#rate.bytesPerSecond - dirtyRate * share;
    return {
      phase: state.phase,
      iteration: this.#iterations,
      sentBytes: disk,
      totalBytes: disk + remainingBytes,
      memoryBytes: memory,
      rateBytesPerSecond: this.#rate.bytesPerSecond,
      dirtyRateBytesPerSecond: dirtyRate,
      remainingBlocks,
      // No estimate while the guest writes as fast as the blocks are sent.
      ...(gain > 0 ? { etaSeconds: remainingBytes / gain } : {}),
      connected: "link" in state ? state.link === "up" : true,
      passes: this.#passes.ended(),
    };
  }

  get elapsedMs(): number {
    return this.#clock.nowMs() - this.#startedAtMs;
  }

  /** How many bytes of the disk the link still has to carry, with the blocks that are on their way. */
  remainingBytes({ trip }: Extract<SourceState, { phase: "pre-copy" }>): number {
    const { remainingBlocks, inFlightBlocks } = trip.sender;
    const blocks = remainingBlocks + inFlightBlocks + populationOf(trip.written);
    return blocks * BLOCK_SIZE_BYTES * this.#linkShare;
  }

  /** The size of the zero blocks among those that were sent. */
  get zeroBytes(): number {
    return Math.max(0, this.#blockBytes - this.#contentBytes.disk);
  }

  /**
   * How many bytes the link carries for each byte of a block. Assumes that the remaining blocks shrink as much (zeroes,
   * compression) as those already sent.
   */
  get #linkShare(): number {
    const disk = this.#bytes("disk");
    // At first most blocks still wait in the connection's buffer, so that they seem to take nothing of the link.
    if (disk < SHARE_KNOWN_BYTES.link && this.#blockBytes < SHARE_KNOWN_BYTES.blocks) return 1;
    return Math.min(1, disk / Math.max(1, this.#blockBytes));
  }

  #connectionsMax(kind: "disk" | "memory"): number {
    return Math.min(1, this.#connections[kind].length);
  }

  #bytes(kind: "disk" | "memory"): number {
    return this.#connections[kind].reduce((sum, connection) => sum + connection.bytesSent(), 0);
  }
}

const SYNC_METHOD_ORDER = ["bitmaps", "hashes", "allocated", "everything"] as const;

function costliest(choices: readonly SyncChoice[]): SyncChoice {
  const none: SyncChoice = { rung: "bitmaps", reason: "nothing was sent" };
  return choices.reduce<SyncChoice>(
    (worst, choice) =>
      worst === none || SYNC_METHOD_ORDER.indexOf(choice.rung) > SYNC_METHOD_ORDER.indexOf(worst.rung)
        ? choice
        : worst,
    none,
  );
}
