/**
 * Finds out whether a VM was adopted from an older state than a recovery point on this host. That happens if this host
 * was down, or could not take over. The point then has writes that exist nowhere else (POINTS.md §22.5). So may a backup.
 */

import { z } from "zod";
import type { Certificate } from "../../../protocol/custody.ts";
import { quietly } from "../../../protocol/errors.ts";
import type { Point } from "../../../protocol/messages.ts";
import type { Generation } from "../../../protocol/units.ts";
import type { Backup } from "../../contract/api.ts";

export type Setback = NonNullable<Backup["setbacks"]>[number];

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
    const adopted = replicaIn(word);
    if (adopted === undefined || adopted.isChosen) return false;
    // A point lies within its generation, so it has all writes of the one before.
    return (point.generation - 1 - adopted.replica || point.atMs - adopted.pointAtMs) > 0;
  });
}

/**
 * Lists the adoptions up to `generation`, each with the state from which the VM went on. Generations without a
 * certificate may hide further ones, so each such gap counts as an adoption from nothing.
 */
export function setbacksIn(chain: readonly Certificate[], generation: Generation): Setback[] {
  const setbacks: Setback[] = [];
  let known = 1;
  const reach = (reached: Generation): void => {
    if (reached > known) setbacks.push({ generation: reached, fromGeneration: 0 });
  };
  for (const { kind, generation: begun, word } of chain.filter((each) => each.generation <= generation)) {
    if (kind === "adopted") {
      const from = stateIn(word) ?? { fromGeneration: known };
      reach(from.fromGeneration);
      setbacks.push({ generation: begun, ...from });
    } else reach(begun - 1);
    known = begun;
  }
  reach(generation);
  return setbacks;
}

/** Returns the state of the replica that was adopted; undefined if the adopter had the VM itself. */
function stateIn(word: string): Omit<Setback, "generation"> | undefined {
  const { replica, pointAtMs = 0 } = replicaIn(word) ?? {};
  if (replica === undefined) return undefined;
  const fromAt = pointAtMs === 0 ? undefined : quietly(() => new Date(pointAtMs).toISOString());
  return fromAt === undefined ? { fromGeneration: replica } : { fromGeneration: replica + 1, fromAt };
}

function replicaIn(word: string): z.infer<typeof AdoptedReplica> | undefined {
  return AdoptedReplica.safeParse(quietly(() => JSON.parse(word))).data;
}
