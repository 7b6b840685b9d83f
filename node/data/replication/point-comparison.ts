/**
 * Compares the blocks of a replica about which nothing is known with the VM's disks, by digests (POINTS.md §22.2). Each
 * answer is noted at once, so the next attempt goes on where this one has ended.
 */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { HashRequest } from "../../../protocol/hash-descent.ts";
import { DIGEST_SIZE_BYTES, DIGESTS_PER_MESSAGE_MAX, HASH_REGION_BLOCKS } from "../../../protocol/limits.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { digestsOf } from "../../../storage/blocks/range-digests.ts";
import { knownZeroes } from "../../../storage/blocks/zero-parts.ts";
import { untilAborted } from "../../../storage/queues.ts";
import { type DamageFilter, differingDigests } from "../transfer/block-reader.ts";
import type { RateLimiter } from "../transfer/rate-limiter.ts";
import { Several } from "../transfer/several.ts";
import type { PointTalk } from "./point-talk.ts";

export type ComparisonDeps = {
  talk: PointTalk;
  /** Limits the digests on the link, not the reads. */
  limiter: RateLimiter;
  filter: DamageFilter | undefined;
  signal: AbortSignal;
};

/** The comparison takes the blocks out of `unsure`, and adds those that differ to `lacking`. */
export type ComparedDisk = { vbd: VbdIndex; store: BlockStore; unsure: BlockBitmap; lacking: BlockBitmap };

const REQUESTS_MAX = 4;
/** A request covers about this much of this host's data. A lost link wastes only the open requests. */
const REQUEST_DATA_BLOCKS = (64 << 20) / BLOCK_SIZE_BYTES;

/** Resolves when no block is unsure. If it rejects, it reads no more. */
export async function compareDisk(deps: ComparisonDeps, disk: ComparedDisk): Promise<void> {
  const failed = new AbortController();
  const signal = AbortSignal.any([deps.signal, failed.signal]);
  const unasked = firstRequests({ ...deps, signal }, disk);
  const following: HashRequest[] = [];
  const open = new Several();
  let openCount = 0;
  const ask = async (request: HashRequest): Promise<void> => {
    openCount += 1;
    following.push(...noteAnswer(disk, request, await differingOf({ ...deps, signal }, disk, request)));
    openCount -= 1;
  };
  try {
    for (;;) {
      await open.below(REQUESTS_MAX);
      const request = following.shift() ?? (await unasked.next()).value;
      if (request !== undefined) open.add(ask(request));
      else if (openCount > 0) await open.next();
      else if (following.length === 0) return;
    }
  } catch (error) {
    failed.abort(error);
    throw error;
  }
}

/** Yields a request for regions where whole regions are unsure, and one for blocks in each other region. */
async function* firstRequests(
  { limiter, signal }: ComparisonDeps,
  { store, unsure }: ComparedDisk,
): AsyncGenerator<HashRequest, undefined> {
  const level = "sparse-region";
  const { blockCount } = unsure;
  for (let block = unsure.next(); block !== undefined; ) {
    signal.throwIfAborted();
    const region = Math.floor(block / HASH_REGION_BLOCKS);
    const regionsMax = Math.min(
      DIGESTS_PER_MESSAGE_MAX,
      Math.floor(limiter.pieceBytesMax / DIGEST_SIZE_BYTES),
    );
    const { count } = unsure.nextRun(block, regionsMax * HASH_REGION_BLOCKS)!;
    const round = block + count === blockCount ? Math.ceil : Math.floor;
    const whole = block % HASH_REGION_BLOCKS === 0 ? round(count / HASH_REGION_BLOCKS) : 0;
    const regions = whole === 0 ? 1 : await regionsOfRequest(store, region, whole);
    const end = Math.min(blockCount, (region + regions) * HASH_REGION_BLOCKS);
    yield whole === 0 ? blocksRequest(unsure, block, end) : { level, start: region, count: regions };
    block = end < blockCount ? unsure.next(end) : undefined;
  }
}

/** Returns how many of the `count` regions from `first` on have `REQUEST_DATA_BLOCKS` of data. */
async function regionsOfRequest(store: BlockStore, first: number, count: number): Promise<number> {
  const start = first * HASH_REGION_BLOCKS;
  const blocks = {
    start,
    count: Math.min(count * HASH_REGION_BLOCKS, blockCountOf(store.sizeBytes) - start),
  };
  let left = REQUEST_DATA_BLOCKS;
  for await (const run of knownZeroes(store, blocks)) {
    if (run.isZero) continue;
    if (run.count >= left) return Math.ceil((run.start + left - start) / HASH_REGION_BLOCKS);
    left -= run.count;
  }
  return count;
}

/** Returns the request for the blocks from `start` to the last unsure one before `end`. */
function blocksRequest(unsure: BlockBitmap, start: number, end: number): HashRequest {
  let last = end - 1;
  while (!unsure.has(last)) last -= 1;
  return { level: "block", start, count: last + 1 - start };
}

async function differingOf(
  { talk, limiter, filter, signal }: ComparisonDeps,
  { vbd, store, unsure }: ComparedDisk,
  request: HashRequest,
): Promise<number[]> {
  await untilAborted(Promise.resolve(limiter.take(request.count * DIGEST_SIZE_BYTES)), signal);
  const [theirs, ours] = await Promise.all([
    talk.hashes({ type: "ask-hashes", vbd, ...request }),
    digestsOf(store, request, { signal }),
  ]);
  const found = differingDigests(ours, theirs, request.start);
  const differing = request.level === "block" ? found.filter((block) => unsure.has(block)) : found;
  const filtered = filter?.toSend(store, { ...request, vbd, digests: theirs, differing });
  const toSend = filtered === undefined ? differing : await untilAborted(filtered, signal);
  signal.throwIfAborted();
  return toSend;
}

/** Notes what an answer has settled. Returns the requests for the blocks of the regions that differ. */
function noteAnswer(
  { unsure, lacking }: ComparedDisk,
  { level, start, count }: HashRequest,
  differing: readonly number[],
): HashRequest[] {
  if (level === "block") {
    for (const block of differing) lacking.add(block);
    unsure.deleteRange(start, count);
    return [];
  }
  const firstBlockOf = (region: number): number => Math.min(region * HASH_REGION_BLOCKS, unsure.blockCount);
  const blocksOf = (from: number, to: number) => ({
    start: firstBlockOf(from),
    count: firstBlockOf(to) - firstBlockOf(from),
  });
  let equal = start;
  for (const region of [...differing, start + count]) {
    const run = blocksOf(equal, region);
    if (run.count > 0) unsure.deleteRange(run.start, run.count);
    equal = region + 1;
  }
  return differing.map((region) => ({ level: "block", ...blocksOf(region, region + 1) }));
}
