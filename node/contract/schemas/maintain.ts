/** Schemas of rolling maintenance: `sojourn maintain`. */

import { z } from "zod";
import { STEPS, VERDICTS } from "../../../protocol/maintain/records.ts";
import { Bytes, Count, Milliseconds, Time } from "./values.ts";

/** A consequence of taking one host down. */
export const Objection = z.strictObject({
  verdict: z
    .enum(VERDICTS)
    .describe(
      "refuse: the host may not go down; wait: not yet; outage: only with acceptOutage; note: the plan names it",
    ),
  says: z.string(),
  remedy: z.string().exactOptional(),
  risk: z.string().describe("for a note or an outage: the key by which a run accepts it").exactOptional(),
});
export type Objection = z.infer<typeof Objection>;

export const PlannedTrip = z.strictObject({
  name: z.string(),
  to: z.string().describe("the id of the host that runs the VM meanwhile"),
  toName: z.string(),
  bytes: Bytes.describe("disk data to send there"),
  totalMs: Milliseconds.exactOptional(),
  downtimeMs: Milliseconds.exactOptional(),
  rereadBytes: Bytes.describe(
    "block devices other than logical volumes, which both hosts read whole for the way back after a reboot",
  ),
});
export type PlannedTrip = z.infer<typeof PlannedTrip>;

export const PlannedTurn = z.strictObject({
  host: z.string(),
  hostName: z.string(),
  action: z
    .enum(["hook", "reboot", "return"])
    .describe("return: the host was serviced before a resume; absent if the host cannot be serviced")
    .exactOptional(),
  trips: z.array(PlannedTrip).readonly(),
  objections: z.array(Objection).readonly(),
});
export type PlannedTurn = z.infer<typeof PlannedTurn>;

export const MaintenancePlan = z.strictObject({
  turns: z.array(PlannedTurn).readonly().describe("in the order in which the hosts are serviced"),
  objections: z.array(Objection).readonly().describe("those that concern the whole run"),
  risks: z.array(z.string()).readonly().describe("pass these as `accepted` to start exactly this plan"),
  canStart: z.boolean(),
});
export type MaintenancePlan = z.infer<typeof MaintenancePlan>;

/** One member's part of a plan. */
export const MaintenanceOutlook = z.strictObject({
  turn: PlannedTurn.describe("absent if the member is not to be serviced").exactOptional(),
  objections: z.array(Objection.extend({ host: z.string() })).readonly(),
  freeBytes: Bytes,
  whyNoneMoves: z.string().describe("why the member could send no VM home").exactOptional(),
});
export type MaintenanceOutlook = z.infer<typeof MaintenanceOutlook>;

export const MaintenanceRun = z.strictObject({
  id: z.string().describe("stays the same when the run is resumed"),
  state: z
    .enum(["running", "stopped", "ending", "ended", "done"])
    .describe("stopped: it waits for a resume or an end; ending: a host still fetches its VMs"),
  says: z.string().describe("the same in words"),
  remedy: z.string().exactOptional(),
  byName: z.string().describe("the host on which it was started or last resumed"),
  startedAt: Time,
  turns: z
    .array(
      z.strictObject({
        host: z.string(),
        hostName: z.string(),
        step: z.enum(STEPS),
        says: z.string().describe("what the host does or waits for, or why it has failed"),
        hasFailed: z.boolean(),
        vms: z.strictObject({ done: Count, all: Count }).describe("of the present step").exactOptional(),
      }),
    )
    .readonly(),
});
export type MaintenanceRun = z.infer<typeof MaintenanceRun>;
