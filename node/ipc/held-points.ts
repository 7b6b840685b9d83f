/**
 * The list of recovery points (snapshots) that a host keeps of a VM. It is sent to the control process and to other
 * hosts.
 */

import { z } from "zod";
import { KEEP_MAX, POINTS_LOST_MAX } from "../../protocol/limits.ts";
import { PointName } from "../../storage/metadata/records.ts";

/** One kept point. Unknown fields are ignored, because hosts of later versions may send more. */
const HeldPoint = z.object({
  name: z.string().regex(/^\d{1,16}\.(\d{1,16}|end)$/),
  atMs: z.number().min(0).max(8e15),
  isFrozen: z.boolean(),
  /** How many bytes changed between this point and the next newer one; 0 for the newest point. */
  bytes: z.number().min(0),
  /** Until when the point is kept. Set for this host's own last state before another host adopted the VM. */
  ownEndUntilMs: z.exactOptional(z.number().min(0).max(8e15)),
  /** The VM was set back to a state before this point. The point is then also kept until `ownEndUntilMs`. */
  isLaterState: z.exactOptional(z.literal(true)),
  /** Another program has written to the replica, so the recovery point no longer matches what the VM wrote. */
  isChanged: z.exactOptional(z.literal(true)),
});
export type HeldPoint = z.infer<typeof HeldPoint>;

const PointsLost = z.object({
  points: z.array(HeldPoint.shape.name).min(1).max(POINTS_LOST_MAX).readonly(),
  reason: z.string().max(4096),
});

export const HeldPoints = z.object({
  /** The newest first. */
  points: z.array(HeldPoint).max(2 * KEEP_MAX),
  /** The name of the newest point, if the copy is identical to it. */
  exact: z.exactOptional(PointName),
  /** How much of the newest point is known to be damaged. Hosts without checksums do not say. */
  damagedBytes: z.exactOptional(z.int().min(0)),
  /** The cost of a migration to this host. `hasTemplates`: it has the setting `migration.templates`. */
  atMove: z.exactOptional(z.object({ pointsLost: z.exactOptional(PointsLost), hasTemplates: z.boolean() })),
  /**
   * Points that were set aside when the VM came to run on this host. They can be read until `untilMs`, but not adopted.
   */
  setAside: z.exactOptional(
    z.array(HeldPoint.extend({ untilMs: z.number().min(0).max(8e15) })).max(4 * KEEP_MAX),
  ),
});
export type HeldPoints = z.infer<typeof HeldPoints>;
