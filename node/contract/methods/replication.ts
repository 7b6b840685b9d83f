/** The RPC methods for asynchronous replication of a running VM to other hosts. */

import { z } from "zod";
import { KEEP_MAX } from "../../../protocol/limits.ts";
import { bandwidth, commandParams, DAY_MS, domainParams, reference } from "../fields.ts";
import { method, TO_OWNER } from "../method.ts";
import { BestReplicas, Protected, Protection } from "../schemas/replication.ts";

export const COPIES_ASKED_MAX = 1000;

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
  /**
   * Call this before a migration to `to` that empties the VM's host. The replicas that the migration would put onto
   * that host then go to other hosts.
   */
  "divert-replicas": method({
    params: z.strictObject({ ...commandParams.shape, to: reference }),
    result: z.strictObject({
      obstacle: z.string().describe("why no other host can keep a replica").exactOptional(),
    }),
    audited: ["to"],
    forwarded: TO_OWNER,
  }),
  /** Asks all hosts for their copies of one host's VMs, and returns the one from which each VM is best adopted. */
  "best-replicas": method({
    params: z.strictObject({ host: reference }),
    result: BestReplicas,
    audited: false,
  }),
  /** Says of which of these VMs this host has a copy, and when its newest recovery point was taken. */
  "held-copies": method({
    params: z.strictObject({ domains: z.array(reference).max(COPIES_ASKED_MAX).readonly() }),
    result: z
      .array(
        z.strictObject({ domain: z.string(), isHeld: z.boolean(), pointAtMs: z.number().exactOptional() }),
      )
      .readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Makes the VM's host ask the calling host whether that still has its copy of the VM. */
  "ask-for-copy": method({
    params: domainParams,
    result: z.strictObject({}),
    audited: false,
    isOpenToMembers: true,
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
