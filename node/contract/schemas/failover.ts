/** Schemas of automatic failover. */

import { z } from "zod";
import { Bytes, Count, Seconds } from "./values.ts";

export const RestartState = z
  .enum(["ready", "no-copy", "stopped", "cut-off", "electing", "restarting", "waits", "gave-up", "paused"])
  .describe(
    "ready: another host would take over; no-copy: none could; stopped: the VM was shut down, and is not restarted; " +
      "cut-off: its host has no lease; electing: its host is silent; restarting: it is about to boot; waits: its host is " +
      "silent, and no other one may take over; gave-up: it has crashed too often; paused: its voters have shut down, so " +
      "it runs without them, and no host would take over",
  );
export type RestartState = z.infer<typeof RestartState>;

export const Restart = z.strictObject({
  state: RestartState,
  says: z.string().describe("the same in words"),
  remedy: z.string().describe("what a person can do; absent if nothing is needed").exactOptional(),
  voters: z
    .array(
      z.strictObject({
        host: z.string(),
        hostName: z.string(),
        answers: z.boolean().describe("only the VM's own host knows this").exactOptional(),
      }),
    )
    .readonly(),
  patience: Count.describe("multiplies all times of a lease"),
  term: Count.describe("rises with each election"),
  takesOver: z.string().describe("the name of the host that would take over first").exactOptional(),
  waitsSeconds: Seconds.describe(
    "how long that host would wait first, because it has just booted",
  ).exactOptional(),
  losesSeconds: Seconds.describe(
    "the age of that host's replica; only the VM's own host knows this",
  ).exactOptional(),
  freeMemoryBytes: Bytes.describe(
    "the free memory of that host; only the VM's own host knows this",
  ).exactOptional(),
  leaseSeconds: Seconds.describe(
    "how long the guest may run on if no voter answers any more",
  ).exactOptional(),
  problem: z
    .string()
    .describe("what is wrong with the fencing process or the clocks, or why the last boot failed")
    .exactOptional(),
});
export type Restart = z.infer<typeof Restart>;

export const Restarting = z.strictObject({
  domain: z.string(),
  name: z.string(),
  restart: Restart.describe("absent if the VM has no automatic failover").exactOptional(),
  notes: z.array(z.string()).readonly().describe("warnings, such as of a single relay").exactOptional(),
});
export type Restarting = z.infer<typeof Restarting>;

const Ms = z.number().min(0).max(8e15);

/** A failover that has happened, as the VM's signed ownership history records it. */
export const PastFailover = z.strictObject({
  domain: z.string(),
  generation: z.int().min(1).describe("the generation that began with the failover"),
  atMs: Ms,
  from: z.string().describe("the id of the host that had the VM before"),
  fromName: z.string(),
  toName: z.string(),
  isFromReplica: z.boolean().describe("false if the guest of an interrupted migration went on"),
  pointAtMs: Ms.exactOptional(),
  silentSinceMs: Ms.describe("when the former host's next request for a lease was due").exactOptional(),
  wasUp: z.boolean().describe("the former host was up, and had stopped asking for leases").exactOptional(),
  passedOver: z.string().describe("the hosts whose replicas were damaged").exactOptional(),
});
export type PastFailover = z.infer<typeof PastFailover>;
