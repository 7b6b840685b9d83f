/** The RPC methods for the cluster's status, its events and its metrics. */

import { z } from "zod";
import { noParams, reference } from "../fields.ts";
import { method } from "../method.ts";
import { PastFailover, Restart } from "../schemas/failover.ts";
import { MetricFamily } from "../schemas/metrics.ts";
import { Happening } from "../schemas/records.ts";
import { Health, Status } from "../schemas/status.ts";
import { GenerationNumber } from "../schemas/values.ts";

const events = z.strictObject({
  host: reference.describe("a host's name").exactOptional(),
  domain: reference.describe("a VM's name or id").exactOptional(),
  since: z.iso.datetime({ offset: true }).exactOptional(),
  wrong: z.boolean().describe("only what somebody may have to do something about").exactOptional(),
  before: z.int().min(0).describe("only events with a lower number").exactOptional(),
  limit: z.int().min(1).max(1000).describe("100 unless given").exactOptional(),
});

export const statusMethods = {
  /** Returns one sentence that says whether all is fine, and a list of what needs attention. */
  status: method({
    params: noParams,
    result: Status,
    audited: false,
    http: { path: "/status", summary: "Whether all is fine, and what needs attention" },
  }),
  /** Returns those problems of VMs that only this host can notice, and the state of its VMs' replicas. */
  health: method({ params: noParams, result: Health, audited: false, isOpenToMembers: true }),
  /**
   * Tells `status` that the VM is meant to have a single copy, so that it stops warning about that. `back`: it warns
   * again.
   */
  "put-away": method({
    params: z.strictObject({ domain: reference, back: z.boolean().exactOptional() }),
    result: z.strictObject({ domain: z.string(), name: z.string(), isPutAway: z.boolean() }),
    audited: ["back"],
  }),
  /** Ends the notices about the VM's last failover and its last failed migration. */
  acknowledge: method({
    params: z.strictObject({ domain: reference }),
    result: z.strictObject({
      domain: z.string(),
      name: z.string(),
      acknowledged: z
        .array(z.string())
        .readonly()
        .describe("the notices that have ended; empty if there was none"),
    }),
    audited: [],
  }),
  /** Lists the last acknowledged failover of each VM, by the generation that began with it. */
  acknowledged: method({
    params: noParams,
    result: z.array(z.strictObject({ domain: z.string(), generation: GenerationNumber })).readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Lists the failovers that nobody has acknowledged, of the VMs in whose failover groups this host is. */
  failovers: method({
    params: noParams,
    result: z.array(PastFailover).readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Lists the failover summaries of the VMs of the host `owner`, as far as this host is in their failover groups. */
  restarts: method({
    params: z.strictObject({ owner: reference }),
    result: z.array(z.strictObject({ domain: z.string(), restart: Restart })).readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Lists the living hosts to which this one has no way, and the relays whose loss would suspend a guest here. */
  "weak-ways": method({
    params: noParams,
    result: z.strictObject({
      missing: z
        .array(z.strictObject({ hostName: z.string(), obstacle: z.string(), reason: z.string() }))
        .readonly(),
      singleRelays: z
        .array(z.strictObject({ relayName: z.string(), domains: z.array(z.string()).readonly() }))
        .readonly(),
    }),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Lists the events that this host has kept, the newest first. */
  events: method({
    params: events,
    result: z.array(Happening).readonly(),
    audited: false,
    isOpenToMembers: true,
    findsRemovedDomains: true,
  }),
  /** Returns metrics for a monitoring system. */
  metrics: method({
    params: noParams,
    result: z.array(MetricFamily).readonly(),
    audited: false,
  }),
};
