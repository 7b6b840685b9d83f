/** What a host says about the points of its copy of a domain: to its own control process, and to other hosts. */

import { z } from "zod";
import { KEEP_MAX } from "../../protocol/limits.ts";
import { PointName } from "../../storage/records.ts";

/** Hosts of later versions may say more, so unknown fields are ignored. */
const HeldPoint = z.object({
  name: z.string().regex(/^\d{1,16}\.(\d{1,16}|end)$/),
  atMs: z.number().min(0).max(8e15),
  isFrozen: z.boolean(),
  /** How many bytes changed between this point and the next newer one; 0 for the newest point. */
  bytes: z.number().min(0),
  /** Set if this point is the host's own last state before another host adopted the domain: until when it is kept. */
  ownEndUntilMs: z.exactOptional(z.number().min(0).max(8e15)),
  /** The point is kept until then for another reason: the domain's host went back to an earlier state after it. */
  isLaterState: z.exactOptional(z.literal(true)),
});
export type HeldPoint = z.infer<typeof HeldPoint>;

export const HeldPoints = z.object({
  /** The newest first. */
  points: z.array(HeldPoint).max(2 * KEEP_MAX),
  /** The newest point, if the copy has exactly its blocks. */
  exact: z.exactOptional(PointName),
});
export type HeldPoints = z.infer<typeof HeldPoints>;
