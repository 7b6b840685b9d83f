/** The seals of the sum files of one VM's disks on this host. */
import { z } from "zod";
import { SumSeal } from "../sums/sum-seal.ts";

/**
 * A seal applies only while the disk's other records say the same. Code that knows nothing of sums, such as an earlier
 * release, changes those records before it writes to the disk, and so voids the seal.
 */
export const SealedState = z.discriminatedUnion("kind", [
  /** The copy is closed, and its stored identity has this seed. */
  z.object({ kind: z.literal("rest"), seed: z.string() }),
  /** A point arrives, or is undone, under this PointRecord. The blocks in its undo log have no valid sums. */
  z.object({ kind: z.literal("arriving"), state: z.string(), labelledAt: z.number() }),
  /** This host owns the VM. The sums describe the start of the generation, so not the blocks in the dirty log. */
  z.object({ kind: z.literal("live"), generation: z.int() }),
]);
export type SealedState = z.infer<typeof SealedState>;

export const SumsRecord = z.object({
  domain: z.string(),
  /** Some sums come from another host, and no check has confirmed them here yet. */
  isBorrowed: z.boolean(),
  disks: z.array(z.object({ name: z.string(), exportToken: z.string(), state: SealedState, seal: SumSeal })),
});
export type SumsRecord = z.infer<typeof SumsRecord>;
