/** The RPC methods for rolling maintenance. */

import { z } from "zod";
import { busyOptions, DAY_MS, noParams, reference } from "../fields.ts";
import { byHandler, method } from "../method.ts";
import { MaintenanceOutlook, MaintenancePlan, MaintenanceRun } from "../schemas/maintain.ts";

const hosts = z.array(reference).max(1000);

const request = z.strictObject({
  hosts: hosts.min(1).describe("the hosts to service, in this order; by default all").exactOptional(),
  without: hosts
    .describe("members that are not serviced, and whose silence does not block the run")
    .exactOptional(),
  resume: z.boolean().describe("continue the run that has stopped").exactOptional(),
  acceptOutage: z
    .boolean()
    .describe("go on although a network, or a guest outside Sojourn, goes down")
    .exactOptional(),
  timeoutMs: z
    .int()
    .min(1000)
    .max(7 * DAY_MS)
    .describe("the run stops after this time without progress; by default 30 minutes")
    .exactOptional(),
  ...busyOptions.shape,
});

export const maintainMethods = {
  /** Says what `maintain` would do, and what keeps it from starting. */
  "maintain-plan": method({ params: request, result: MaintenancePlan, audited: false }),
  /** Plans a run, and gives each host its order. Answers as soon as the run has started. */
  maintain: method({
    params: request.extend({
      accepted: z
        .array(z.string().max(256))
        .max(1000)
        .describe("the `risks` of the plan that the user has seen: a further risk refuses the run")
        .exactOptional(),
    }),
    result: MaintenanceRun,
    audited: ["hosts", "without", "resume", "acceptOutage", "timeoutMs"],
  }),
  /** Lists the runs that are not over; if there is none, the last one. */
  "maintenance-runs": method({
    params: z.strictObject({ run: reference.describe("only the run with this id").exactOptional() }),
    result: z.array(MaintenanceRun).readonly(),
    audited: false,
  }),
  /** Ends the runs that are not over. `unheard`: the members that did not answer. */
  "end-maintain": method({
    params: noParams,
    result: z.strictObject({
      runs: z.array(MaintenanceRun).readonly(),
      unheard: z.array(z.string()).readonly(),
    }),
    audited: [],
  }),
  /** Returns this host's part of a plan. `avoided`: the hosts that are no destinations. All hosts are given by id. */
  "maintain-outlook": method({
    params: z.strictObject({ hosts, avoided: hosts, ...busyOptions.shape }),
    result: MaintenanceOutlook,
    audited: false,
    isOpenToMembers: true,
  }),
  /** Accepts the order that the calling host offers in its signed record. */
  "maintain-order": method({
    params: z.strictObject({ order: reference }),
    result: z.strictObject({}),
    audited: ["order"],
    forwarded: byHandler("maintain"),
  }),
};
