/** Fetches blocks by checksum from any host's disk or copy. The checksum verifies them, so no lock is needed. */

import { open } from "node:fs/promises";
import { BLOCK_SIZE_BYTES, type BlockIndex } from "../../../protocol/units.ts";
import { SUM_UNKNOWN, SUM_ZERO, sumOf } from "../../../storage/sums/block-sum.ts";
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

/** Leaves out blocks that cannot be read. What lies beyond the file's end reads as zero. */
export async function readBlocks(
  path: string,
  blocks: Iterable<BlockIndex>,
): Promise<Map<BlockIndex, Buffer>> {
  const found = new Map<BlockIndex, Buffer>();
  const file = await open(path, "r");
  try {
    for (const block of blocks) {
      const buffer = Buffer.alloc(BLOCK_SIZE_BYTES);
      const read = await file.read({ buffer, position: block * BLOCK_SIZE_BYTES }).catch(() => undefined);
      if (read !== undefined) found.set(block, buffer);
    }
    return found;
  } finally {
    await file.close();
  }
}
