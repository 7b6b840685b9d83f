/** The RPC methods for asynchronous replication of a running VM to other hosts. */

import { z } from "zod";
import { KEEP_MAX } from "../../../protocol/limits.ts";
import { bandwidth, DAY_MS, domainParams, reference } from "../fields.ts";
import { method, TO_OWNER } from "../method.ts";
import { Protected, Protection } from "../schemas/replication.ts";

export const replicationMethods = {
  /**
   * Starts to replicate the running VM to another host. That host gets a recovery point (a snapshot of all disks) every
   * `everyMs`. If the host has a schedule already, only the given options change.
   */
  protect: method({
    params: z.strictObject({
      domain: reference,
      host: reference,
      everyMs: z
        .int()
        .min(10_000, "a point takes at least 10 s")
        .max(365 * DAY_MS)
        .describe("how often the host gets a point; one minute by default")
        .exactOptional(),
      bandwidth: bandwidth.describe("an empty list ends the limit").exactOptional(),
      keep: z
        .int()
        .min(1)
        .max(KEEP_MAX, `a host keeps at most ${KEEP_MAX} points`)
        .describe("how many points the host keeps; for a new schedule one, or as many as the host has")
        .exactOptional(),
      quiesce: z.boolean().describe("freeze the guest's file systems for each point").exactOptional(),
      amends: z
        .literal(true)
        .describe("if the host stands in for another one, it goes on doing so")
        .exactOptional(),
      isNamed: z
        .literal(true)
        .describe("with `amends`: the operator has named the host, so it is no stand-in any more")
        .exactOptional(),
    }),
    /** The current state of the VM's replicas. */
    result: Protected,
    audited: ["host", "everyMs", "bandwidth", "keep", "quiesce", "amends", "isNamed"],
    forwarded: TO_OWNER,
  }),
  /** Ends the replication to `host`, or to all hosts if it is absent. The replicas stay. */
  unprotect: method({
    params: z.strictObject({ domain: reference, host: reference.exactOptional() }),
    result: Protected,
    audited: ["host"],
    forwarded: TO_OWNER,
  }),
  /** Lists the recovery points of the VM on all hosts that answer. */
  points: method({
    params: domainParams,
    result: z.array(Protection).readonly(),
    audited: false,
    http: {
      path: "/domains/{domain}/points",
      summary: "The points that the VM's replicas on other hosts are at",
    },
  }),
};
