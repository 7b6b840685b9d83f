/** Schemas of a drain's plan: where each VM of a host would go. */

import { z } from "zod";
import { Bytes, Milliseconds, Seconds } from "./values.ts";

export const PlannedMove = z.strictObject({
  domain: z.string(),
  name: z.string(),
  to: z
    .strictObject({ host: z.string(), hostName: z.string() })
    .describe("absent if the VM cannot move")
    .exactOptional(),
  why: z.string().describe("why this host was chosen").exactOptional(),
  bytes: Bytes.describe("of disks and base images to send; the most, if the disks must be compared"),
  readBytes: Bytes.describe("of disks that both hosts must read to compare them"),
  memoryBytes: Bytes.describe("of memory to send").exactOptional(),
  seconds: Seconds.describe("absent if the link was never measured").exactOptional(),
  pauseMs: Milliseconds.exactOptional(),
  notes: z.array(z.string()).readonly().describe("what the move would cost the VM, and other warnings"),
  losesPoints: z.literal(true).describe("the destination would delete older recovery points").exactOptional(),
  replicatesBack: z
    .literal(true)
    .describe("in the plan of a round trip: the VM would then replicate to the host that it leaves")
    .exactOptional(),
  obstacle: z.string().describe("why the VM cannot move").exactOptional(),
  obstacleKind: z
    .enum(["room", "hosts-out", "other"])
    .describe("room: the plan's other moves take it; hosts-out: the hosts are silent or in maintenance")
    .exactOptional(),
});
export type PlannedMove = z.infer<typeof PlannedMove>;

export const PlannedMoves = z.strictObject({ domains: z.array(PlannedMove).readonly() });
export type PlannedMoves = z.infer<typeof PlannedMoves>;
