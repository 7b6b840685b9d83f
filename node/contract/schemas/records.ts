/** Schemas of what has happened: migrations with their results, and changes of hosts and VMs. */

import { z } from "zod";
import { HopReport, Progress } from "./migrations.ts";
import { Count, Time } from "./values.ts";

/** A migration of one of this host's VMs. It may still be running. */
export const Migration = z.strictObject({
  id: z.string(),
  domain: z.string().describe("the VM's id"),
  name: z.string(),
  fromName: z.string(),
  toName: z.string(),
  state: z.enum(["running", "completed", "failed", "cancelled", "undecided"]),
  domainIs: z
    .enum(["at-source", "at-destination", "undecided"])
    .describe("where the VM is now, or was left when the migration ended"),
  startedAt: Time.describe("when this daemon first knew of it").exactOptional(),
  endedAt: Time.exactOptional(),
  progress: Progress.describe("the last known progress").exactOptional(),
  linkLostAt: Time.describe("since when the migration waits for its link").exactOptional(),
  unheardSince: Time.describe("the source no longer answers, and `progress` is of this time").exactOptional(),
  report: HopReport.describe("what it has cost, once it is completed").exactOptional(),
  problem: z
    .strictObject({ code: z.string(), message: z.string(), remedy: z.string().exactOptional() })
    .describe("why it failed")
    .exactOptional(),
});
export type Migration = z.infer<typeof Migration>;

/** A change in the cluster that this host has noticed. */
export const Happening = z.strictObject({
  number: Count.describe("puts the events in order: a later event has a higher number"),
  at: Time,
  kind: z.enum(["host", "domain", "migration"]),
  isWrong: z.boolean().describe("true if somebody may have to do something about it"),
  says: z.string().describe("what happened, as a sentence"),
  host: z.string().describe("the host's name; for a VM, where it is now").exactOptional(),
  from: z.string().describe("the host that the VM came from").exactOptional(),
  domain: z.string().describe("the VM's name").exactOptional(),
  domainId: z.string().exactOptional(),
  migration: z.string().exactOptional(),
  toldBy: z
    .string()
    .describe("the host that noticed this, while the answering host did not run or did not hear of it")
    .exactOptional(),
});
export type Happening = z.infer<typeof Happening>;
