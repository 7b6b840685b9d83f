/**
 * Finds out whether a VM was adopted from an older state than a recovery point on this host. That happens if this host
 * was down, or could not take over. The point then has writes that exist nowhere else (POINTS.md §22.5).
 */

import { z } from "zod";
import type { Certificate } from "../../../protocol/custody.ts";
import { quietly } from "../../../protocol/errors.ts";
import type { Point } from "../../../protocol/messages.ts";

/** The fields of an adoption's `word` that name the replica's state. Versions before 0.4.0 do not write them. */
const AdoptedReplica = z.object({
  /** The last generation of which the replica had all writes. */
  replica: z.number(),
  pointAtMs: z.number().default(0),
  /** The operator chose this state on purpose, and gave up the newer ones. */
  isChosen: z.boolean().default(false),
});

/** Whether an adoption in the VM's ownership history discarded the writes of `point` without the operator's choice. */
export function isLostIn(chain: readonly Certificate[], point: Point): boolean {
  return chain.some(({ kind, generation, word }) => {
    if (kind !== "adopted" || generation <= point.generation) return false;
    const adopted = AdoptedReplica.safeParse(quietly(() => JSON.parse(word))).data;
    if (adopted === undefined || adopted.isChosen) return false;
    // A point lies within its generation, so it has all writes of the one before.
    return (point.generation - 1 - adopted.replica || point.atMs - adopted.pointAtMs) > 0;
  });
}
