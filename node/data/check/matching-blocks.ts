/** Fetches blocks by checksum from any host's disk or copy. The checksum verifies them, so no lock is needed. */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, type BlockIndex, blockCountOf } from "../../../protocol/units.ts";
import { SUM_UNKNOWN, SUM_ZERO, sumOf } from "../../../storage/sums/block-sum.ts";
import { SumReader } from "../../../storage/sums/sum-reader.ts";
import type { CheckLinks } from "./check-links.ts";
import { CONTENTS_MAX } from "./requests.ts";
import type { WantedBlocks } from "./stored-copy.ts";

/** `hosts` are asked in this order. `generation`: set if this host owns the VM. */
export type BlockSources = { domain: string; hosts: readonly string[]; generation: number | undefined };

/** Returns only contents that match their sums. */
export async function fetchMatching(
  links: Pick<CheckLinks, "ask">,
  { hosts, ...asked }: BlockSources,
  { disk, wanted }: WantedBlocks,
): Promise<Map<BlockIndex, Uint8Array>> {
  const matching = new Map<BlockIndex, Uint8Array>();
  for (const [block, sum] of wanted)
    if (sum === SUM_ZERO) matching.set(block, new Uint8Array(BLOCK_SIZE_BYTES));
  for (const host of hosts) {
    const left = [...wanted].filter(([block, sum]) => sum !== SUM_UNKNOWN && !matching.has(block));
    while (left.length > 0) {
      const request = { ...asked, disk, wanted: left.splice(0, CONTENTS_MAX) };
      // Ignore the error: the next host may have the blocks, and the caller reports those that none has.
      const answer = await links.ask(host, "blocks", request).catch(() => undefined);
      if (answer === undefined) break;
      for (const [block, text] of answer.found) {
        const contents = Buffer.from(text, "base64");
        if (contents.length === BLOCK_SIZE_BYTES && sumOf(contents) === wanted.get(block))
          matching.set(block, contents);
      }
    }
  }
  return matching;
}

/** Reads past the page cache. Leaves out blocks that cannot be read. What lies beyond the file's end reads as zero. */
export async function readBlocks(
  path: string,
  blocks: Iterable<BlockIndex>,
): Promise<Map<BlockIndex, Buffer>> {
  const found = new Map<BlockIndex, Buffer>();
  const reader = new SumReader(path, { sizeBytes: Number.POSITIVE_INFINITY });
  try {
    for (const block of blocks) {
      const contents = await reader.contentsOf(block).catch(() => undefined);
      if (contents !== undefined) found.set(block, contents);
    }
    return found;
  } finally {
    reader.close();
  }
}

/** Returns the sums that the blocks have on the drive now. Leaves out blocks beyond the disk's end. */
export async function sumsIn(
  disk: { path: string; sizeBytes: number },
  blocks: readonly BlockIndex[],
): Promise<Map<BlockIndex, number>> {
  const end = blockCountOf(disk.sizeBytes);
  const wanted = BlockBitmap.of(
    end,
    blocks.filter((block) => block < end),
  );
  const found = new Map<BlockIndex, number>();
  const reader = new SumReader(disk.path, disk);
  try {
    for (const run of wanted.runs())
      for await (const { start, count, sums } of reader.read(run))
        for (let at = 0; at < count; at++) found.set(start + at, sums?.[at] ?? SUM_ZERO);
    return found;
  } finally {
    reader.close();
  }
}
