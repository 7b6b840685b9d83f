/** Records which block checksums of a VM's disks are valid on this host: one seal per checksum file. */
import { z } from "zod";
import { SumSeal } from "../sums/sum-seal.ts";

/**
 * The disk's state when its checksums were sealed. The seal is valid only while the disk's other records match it. Code
 * without checksum support, such as an older release, changes those records before it writes, voiding the seal.
 */
export const SealedState = z.discriminatedUnion("kind", [
  /** The disk is closed. `seed` must match the seed of its stored fingerprint. */
  z.object({ kind: z.literal("rest"), seed: z.string() }),
  /** A recovery point is being received or rolled back (see PointRecord). Blocks in its undo log have no valid sums. */
  z.object({ kind: z.literal("arriving"), state: z.string(), labelledAt: z.number() }),
  /** This host owns the VM. The checksums date from the generation's start, and do not cover the dirty log's blocks. */
  z.object({ kind: z.literal("live"), generation: z.int() }),
]);
export type SealedState = z.infer<typeof SealedState>;

export const SumsRecord = z.object({
  domain: z.string(),
  disks: z.array(z.object({ name: z.string(), exportToken: z.string(), state: SealedState, seal: SumSeal })),
});
export type SumsRecord = z.infer<typeof SumsRecord>;
