/** The RPC methods for the cluster's status, its events and its metrics. */

import { z } from "zod";
import { noParams, reference } from "../fields.ts";
import { method, TO_OWNER } from "../method.ts";
import { PastFailover, Restart } from "../schemas/failover.ts";
import { Inventory } from "../schemas/hosts.ts";
import { MetricFamily } from "../schemas/metrics.ts";
import { Happening } from "../schemas/records.ts";
import { Health, HealthPart, Status } from "../schemas/status.ts";
import { GenerationNumber } from "../schemas/values.ts";
import { notifyMethods } from "./notify.ts";

const events = z.strictObject({
  host: reference.describe("a host's name").exactOptional(),
  domain: reference.describe("a VM's name or id").exactOptional(),
  since: z.iso.datetime({ offset: true }).exactOptional(),
  wrong: z.boolean().describe("only what somebody may have to do something about").exactOptional(),
  before: z.int().min(0).describe("only events with a lower number").exactOptional(),
  limit: z.int().min(1).max(1000).describe("100 unless given").exactOptional(),
});

export const statusMethods = {
  ...notifyMethods,
  /** Returns one sentence that says whether all is fine, and a list of what needs attention. */
  status: method({
    params: noParams,
    result: Status,
    audited: false,
    http: { path: "/status", summary: "Whether all is fine, and what needs attention" },
  }),
  /** Returns those problems of VMs that only this host can notice, and the state of its VMs' replicas. */
  health: method({
    params: z.strictObject({ only: HealthPart.exactOptional() }),
    result: Health,
    audited: false,
    isOpenToMembers: true,
  }),
  /** Returns this host's free memory, and its hypervisors' VMs that are not registered. */
  inventory: method({
    params: noParams,
    result: Inventory,
    audited: false,
    isOpenToMembers: true,
  }),
  /** Silences the `status` warning that the VM has only one copy, or is not registered. `back` turns the warning on again. */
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
    forwarded: TO_OWNER,
  }),
  /** Lists the last acknowledged failover of each VM, by the generation that began with it. */
  acknowledged: method({
    params: noParams,
    result: z.array(z.strictObject({ domain: z.string(), generation: GenerationNumber })).readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Lists the unacknowledged failovers of VMs whose failover group includes this host. */
  failovers: method({
    params: noParams,
    result: z.array(PastFailover).readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Lists the failover summary of each VM of `owner` whose failover group includes this host. */
  restarts: method({
    params: z.strictObject({ owner: reference }),
    result: z.array(z.strictObject({ domain: z.string(), restart: Restart })).readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Lists the live hosts that this host cannot reach, and the relays whose loss would suspend a local guest. */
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
  /** Returns a mark of this host's state. If it is still `after`, waits up to 20 s for any change on this host. */
  changes: method({
    params: z.strictObject({ after: z.string().max(100).exactOptional() }),
    result: z.strictObject({ mark: z.string().max(100) }),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Returns metrics for a monitoring system. */
  metrics: method({
    params: noParams,
    result: z.array(MetricFamily).readonly(),
    audited: false,
  }),
};
