/**
 * Finds the damage of an old copy that a doubt already names, before its VM comes back (CHECKS.md §24.6). The scan
 * during pre-copy may end before it reaches those blocks, and the guest would then resume on them.
 */

import type { SumFile } from "../../../storage/sums/sum-file.ts";
import type { Doubts } from "./doubts.ts";
import type { KeepingDeps } from "./kept-blocks.ts";
import { sumsIn } from "./matching-blocks.ts";
import { keepPresentBytes } from "./slice-check.ts";

export type SummedDisk = { domain: string; disk: string; path: string; sums: SumFile };

/**
 * Marks the blocks in doubt that differ from their sums. Keeps their bytes aside first, because nobody has decided
 * against them. Nothing may write to the disk meanwhile.
 */
export async function markKnownDamage(
  deps: KeepingDeps & { doubts: Doubts },
  { sums, ...copy }: SummedDisk,
): Promise<void> {
  const doubted = [...deps.doubts.ofDisk(copy.domain, copy.disk).keys()];
  if (doubted.length === 0) return;
  const found = await sumsIn({ path: copy.path, sizeBytes: sums.sizeBytes }, doubted);
  const damaged = [...found].flatMap(([block, sum]) => sums.mismatches(block, Uint32Array.of(sum)));
  await keepPresentBytes(deps, copy, damaged);
  for (const block of damaged) sums.damaged.add(block);
}
