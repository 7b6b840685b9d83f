/**
 * Warms up the code of the handover. JavaScript runs about ten times slower the first times, and the code that encodes
 * the handover's block sets and builds its records runs only while a guest is frozen. So both hosts run it several
 * times beforehand, on made-up sets and without writing anything.
 */

import { setImmediate as nextTurn } from "node:timers/promises";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { codec } from "../transfer/codec.ts";

/** Number of repetitions, enough for V8 to optimise the functions. They take some 50 ms in all, a few at a time. */
const TIMES = 12;
/** The block sets' code stays fast once it has run. V8 may only have dropped its compiled form after a long rest. */
const TIMES_WHEN_WARM = 2;
const BLOCK_COUNT = 1 << 24;
/** Number of groups of blocks in a made-up set. They lie so far apart that the bitmap allocates memory for each. */
const RUNS = 250;

let isWarm = false;

/** `commit` builds this host's records without writing them. Its errors are ignored: the real handover reports them. */
export async function rehearseHandover(commit: () => Promise<void>): Promise<void> {
  const setTimes = isWarm ? TIMES_WHEN_WARM : TIMES;
  isWarm = true;
  for (let time = 1; time <= TIMES; time++) {
    await commit().catch(() => undefined);
    if (time <= setTimes) encodeAndDecode([scattered(time)]);
    // Let the guests' I/O run in between.
    await nextTurn();
  }
}

function encodeAndDecode(blocks: BlockBitmap[]): void {
  const prepare = codec.encode({ type: "prepare", attempt: 1, written: blocks, missing: blocks });
  const resumed = codec.encode({ type: "resumed", missing: blocks });
  const decoders = { source: codec.decodeSource(), destination: codec.decodeDestination() };
  for (const decoder of Object.values(decoders)) decoder.setVbds([BLOCK_COUNT * BLOCK_SIZE_BYTES]);
  for (const frame of prepare) decoders.source.decode(Buffer.concat(frame));
  for (const frame of resumed) decoders.destination.decode(Buffer.concat(frame));
}

function scattered(shift: number): BlockBitmap {
  const bitmap = new BlockBitmap(BLOCK_COUNT);
  const apart = Math.floor(BLOCK_COUNT / RUNS) - 1;
  for (let run = 0; run < RUNS; run++) bitmap.addRange(run * apart + shift, 2);
  return bitmap;
}
