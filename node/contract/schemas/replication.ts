/** Schemas of replication: replicas and their recovery points. */

import { z } from "zod";
import { bandwidth } from "../fields.ts";
import { HostRow } from "./hosts.ts";
import { Bytes, Count, Seconds, Time } from "./values.ts";

const Point = z.strictObject({
  name: z.string().describe("such as 7.412: the VM's generation, and the number of the point"),
  at: Time.describe("when it was taken: a start from this replica loses all later writes"),
  ageSeconds: Seconds,
});

const KeptPoint = Point.extend({
  bytes: Bytes.describe("how much the next newer point has changed; 0 for the newest one"),
  isFrozen: z.boolean().describe("whether the guest's file systems were frozen"),
  ownEndUntil: Time.describe(
    "only for what the host had when another one adopted the VM: until when it is kept",
  ).exactOptional(),
  laterStateUntil: Time.describe(
    "only for the last point before the VM's host went back to an earlier state: until when it is kept",
  ).exactOptional(),
  setAsideUntil: Time.describe(
    "only for a point that was set aside when the VM came to run on the host: until when it is kept",
  ).exactOptional(),
  isChanged: z.boolean().describe("true if another program has written to the point's disks").exactOptional(),
});

export const Protection = z.strictObject({
  host: z.string().describe("the host with the replica"),
  hostName: z.string(),
  everySeconds: Seconds.describe(
    "how often it gets a point; absent if the VM's host does not answer",
  ).exactOptional(),
  keep: Count.describe("how many points it keeps; absent for one").exactOptional(),
  quiesce: z.boolean().describe("true if the guest's file systems are frozen for each point").exactOptional(),
  bandwidth: bandwidth.readonly().describe("the limit for its points; absent for none").exactOptional(),
  notFrozen: z.string().describe("why they were not frozen for the last point").exactOptional(),
  point: Point.describe("the last point that is whole there; absent until the first one is").exactOptional(),
  kept: z
    .array(KeptPoint)
    .readonly()
    .describe("only from `points`: all points there, the newest first; absent if the host does not say")
    .exactOptional(),
  behindBytes: Bytes.describe(
    "how much the VM has changed since the last point, if that is known",
  ).exactOptional(),
  isLast: z.boolean().describe("true if the VM is off, and the last point lacks nothing").exactOptional(),
  isFailing: z
    .boolean()
    .describe("true if the replica is late because the last attempt has failed")
    .exactOptional(),
  leftBytes: Bytes.describe("how much the replica lacks of the point that is being sent").exactOptional(),
  comparison: z
    .strictObject({
      reason: z.string(),
      leftBytes: Bytes.describe("how much of the disks is still to be compared, holes included"),
      totalBytes: Bytes,
    })
    .describe("only while the replica is compared with the VM's disks, to find what it lacks")
    .exactOptional(),
  late: z
    .string()
    .describe("why there is no newer point; absent if there is one when it is due")
    .exactOptional(),
});
export type Protection = z.infer<typeof Protection>;

export const BestReplicas = z.strictObject({
  host: z.string(),
  hostName: z.string(),
  state: HostRow.shape.state,
  domains: z
    .array(
      z.strictObject({
        domain: z.string(),
        name: z.string(),
        replica: z
          .strictObject({
            host: z.string(),
            hostName: z.string(),
            point: z.string().describe("absent for a copy that a migration has left").exactOptional(),
            at: Time.describe("an adoption loses all later writes").exactOptional(),
            damagedBytes: Bytes.exactOptional(),
          })
          .describe("absent if no host that answers has one")
          .exactOptional(),
        unheard: z.array(z.string()).readonly().describe("hosts with a copy that do not answer"),
      }),
    )
    .readonly(),
});

export const Protected = z.strictObject({
  domain: z.string(),
  name: z.string(),
  protection: z.array(Protection).readonly(),
  notes: z.array(z.string()).readonly().describe("what the user has to know").exactOptional(),
});
export type Protected = z.infer<typeof Protected>;
