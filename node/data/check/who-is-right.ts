/**
 * The one rule for a block in which a copy differs from the live disk, although no write was tracked (CHECKS.md §24.2).
 * A block is proven if it matches the checksum that it got on arrival.
 */

import { SUM_UNKNOWN } from "../../../storage/sums/block-sum.ts";
import type { ConflictKind } from "./kept-blocks.ts";
import type { LiveBlock } from "./requests.ts";

/** `live`: the copy gets the live bytes. With any other verdict nothing is written, and the operator decides. */
export type Verdict = "live" | ConflictKind;

export function whoIsRight(live: LiveBlock, { isCopyProven }: { isCopyProven: boolean }): Verdict {
  if (live.isProven && !isCopyProven) return "live";
  // The live block's own checksum vouches for the copy. A live block that cannot be read vouches for nothing.
  if (live.isLiveDamaged && (isCopyProven || live.sum !== SUM_UNKNOWN)) return "live-damaged";
  return isCopyProven ? "conflict" : "unverified";
}
