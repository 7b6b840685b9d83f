/** Reads the source's disks: blocks to send, and digests to compare with those of the destination. */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { DIGEST_SIZE_BYTES } from "../../../protocol/limits.ts";
import type {
  BlocksPurpose,
  DestinationMessage,
  SourceMessage,
  VbdIndex,
} from "../../../protocol/messages.ts";
import type { SourceEffect, SourceEvent } from "../../../protocol/source.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, byteRangeOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { type DigestOptions, type DigestRange, digestsOf } from "../../../storage/blocks/range-digests.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { splitRuns } from "./block-runs.ts";

type BlocksMessage = Extract<SourceMessage, { type: "blocks" }>;

const ZERO_BLOCK = Buffer.alloc(BLOCK_SIZE_BYTES);
/**
 * How many runs of a message are read at the same time if they have to come from a disk. The process has a limit too.
 */
const READS_AT_ONCE = 3;

/** `withheld`: blocks that must not be sent. A read may add to them. */
export type Readable = Pick<BlockStore, "sizeBytes" | "read"> & { withheld?: BlockBitmap | undefined };

/** Reads the blocks of `runs`. Lists zero blocks separately: their bytes need not be sent. */
export async function readBlocks(
  store: Readable,
  request: { ticket: number; purpose: BlocksPurpose; vbd: VbdIndex; runs: readonly BlockRun[] },
  allocate: (bytes: number) => Buffer = Buffer.allocUnsafeSlow,
): Promise<BlocksMessage> {
  const ranges = request.runs.map((run) => byteRangeOf(run, store.sizeBytes));
  const data = allocate(ranges.reduce((sum, { length }) => sum + length, 0));
  // A guest waits for pulled blocks, so read them before bulk data, like the blocks of a guest on this host.
  await readRanges(store, ranges, data, request.purpose === "pull" ? undefined : "bulk");
  const runs: BlockRun[] = [];
  const zeroes: BlockRun[] = [];
  let from = 0;
  let filled = 0;
  for (const [index, run] of request.runs.entries()) {
    const to = from + ranges[index]!.length;
    for (const part of store.withheld?.population ? splitRuns([run], store.withheld).outside : [run]) {
      const at = from + (part.start - run.start) * BLOCK_SIZE_BYTES;
      const kept = squeeze(part, data.subarray(at, to), { runs, zeroes });
      if (filled !== at) data.copyWithin(filled, at, at + kept);
      filled += kept;
    }
    from = to;
  }
  return { type: "blocks", ...request, runs, zeroes, data: data.subarray(0, filled) };
}

/** Fills `data` with the contents of the ranges, back to back. */
async function readRanges(
  store: Readable,
  ranges: readonly { offset: number; length: number }[],
  data: Buffer,
  purpose: "bulk" | undefined,
): Promise<void> {
  const next = ranges.values();
  let begun = 0;
  const read = async (): Promise<void> => {
    for (const { offset, length } of next) {
      const target = data.subarray(begun, begun + length);
      begun += length;
      const done = store.read(offset, target, purpose);
      if (done !== undefined) await done;
    }
  };
  // The first reader copies cached ranges without waiting. The others take over while it waits for the disk.
  await Promise.all(Array.from({ length: READS_AT_ONCE }, read));
}

/** Moves the run's non-zero blocks to the front of `target` and returns their length in bytes. */
function squeeze(run: BlockRun, target: Buffer, into: { runs: BlockRun[]; zeroes: BlockRun[] }): number {
  let kept = 0;
  for (let index = 0; index < run.count; ) {
    const hasZeroes = isZero(target, index);
    let end = index + 1;
    while (end < run.count && isZero(target, end) === hasZeroes) end += 1;
    append(hasZeroes ? into.zeroes : into.runs, { start: run.start + index, count: end - index });
    if (!hasZeroes) {
      const from = index * BLOCK_SIZE_BYTES;
      const to = Math.min(end * BLOCK_SIZE_BYTES, target.length);
      if (kept !== from) target.copyWithin(kept, from, to);
      kept += to - from;
    }
    index = end;
  }
  return kept;
}

/** Whether the block at this index of `target` has only zeroes. Makes no objects, because it runs for each block. */
function isZero(target: Buffer, index: number): boolean {
  const from = index * BLOCK_SIZE_BYTES;
  if (target[from] !== 0) return false;
  const to = Math.min(from + BLOCK_SIZE_BYTES, target.length);
  return ZERO_BLOCK.compare(target, from, to, 0, to - from) === 0;
}

/** Adds a run, or extends the last one if it ends where `run` begins. */
function append(runs: BlockRun[], run: BlockRun): void {
  const last = runs[runs.length - 1];
  if (last !== undefined && last.start + last.count === run.start) {
    runs[runs.length - 1] = { start: last.start, count: last.count + run.count };
  } else {
    runs.push(run);
  }
}

/** Asks for sparse digests in place of those of regions. A migration's state machine knows only one kind. */
export function asSparse<Message extends SourceMessage>(message: Message): Message {
  return message.type === "ask-hashes" && message.level === "region"
    ? { ...message, level: "sparse-region" }
    : message;
}

/** Undoes `asSparse` for the answer. */
export function asRegions(message: DestinationMessage): DestinationMessage {
  return message.type === "hashes" && message.level === "sparse-region"
    ? { ...message, level: "region" }
    : message;
}

/** Digests this host's blocks and returns which of the peer's digests differ. Its regions are `sparse-region`. */
export async function compareDigests(
  store: BlockStore,
  {
    attempt,
    vbd,
    level,
    start,
    count,
    digests,
    onRead,
    signal,
  }: Extract<SourceEffect, { type: "compare-digests" }> & DigestOptions,
  filter?: DamageFilter,
): Promise<SourceEvent> {
  const range: DigestRange = {
    level: level === "region" ? "sparse-region" : level,
    start,
    count,
  };
  const lacked: BlockRun[] = [];
  const maySkip = level === "region" && filter?.hasDoubts?.(vbd) !== true;
  const lacking = maySkip ? { digests, found: (run: BlockRun) => void lacked.push(run) } : undefined;
  const all = differingDigests(await digestsOf(store, range, { onRead, signal, lacking }), digests, start);
  const differing = (await filter?.toSend(store, { vbd, level, start, digests, differing: all })) ?? all;
  return { type: "compared", attempt, vbd, level, start, count, differing, lacked };
}

/**
 * Returns the indexes, counted from `start`, at which the digests differ. Digests missing from a shorter list count as
 * different.
 */
export function differingDigests(ours: Uint8Array, peers: Uint8Array, start: number): number[] {
  if (Buffer.compare(ours, peers) === 0) return [];
  const differing: number[] = [];
  for (let index = 0; index * DIGEST_SIZE_BYTES < ours.length; index++) {
    const from = index * DIGEST_SIZE_BYTES;
    const to = from + DIGEST_SIZE_BYTES;
    if (Buffer.compare(ours.subarray(from, to), peers.subarray(from, to)) !== 0)
      differing.push(start + index);
  }
  return differing;
}

/** A comparison of a VM's disks with the copy on `host`. */
export type Comparison = {
  domain: DomainRecord;
  host: string;
  /** Returns the writes of the present generation. */
  written(): readonly BlockBitmap[];
  /** Set if the guest may use its disks directly, so that `written` lags behind them. See `PassReader`. */
  reader?: { harvest(): Promise<void>; takeOver(): Promise<void> } | undefined;
  /** Set for a VM that is off, whose `written` is fixed. Rejects if the VM was started, or its disks were written. */
  refuseChanged?: (() => Promise<void>) | undefined;
};

/** `digests` are those of the other host. */
export type ComparedDigests = Pick<
  Extract<SourceEffect, { type: "compare-digests" }>,
  "vbd" | "level" | "start" | "digests"
> & { differing: number[] };

export type DamageFilter = {
  /** Returns `differing`, without the blocks that are damaged or in doubt here, if the other host has their other version. */
  toSend(store: BlockStore, compared: ComparedDigests): Promise<number[]>;
  /**
   * Returns the blocks in conflict whose other side is kept aside. A migration sends them: else the guest would move
   * onto that side, which only the operator may choose.
   */
  undecided(): { vbd: VbdIndex; runs: BlockRun[] }[];
  /** True if `toSend` has to see each differing block of the disk. */
  hasDoubts?(vbd: VbdIndex): boolean;
  close(): Promise<void>;
};

export type DamageFilterDeps = {
  filterComparison?(comparison: Comparison): DamageFilter;
  /** Tells a replica's host which of the VM's blocks are in doubt. Never rejects. */
  tellDoubts?(domain: string, host: string): Promise<void>;
};
