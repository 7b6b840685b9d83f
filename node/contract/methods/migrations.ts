/** The RPC methods for migrations. */

import { z } from "zod";
import { anywhere, bandwidth, busyOptions, generation, reference, travellingParams } from "../fields.ts";
import { byHandler, method } from "../method.ts";
import { DrainedDomain } from "../schemas/commands.ts";
import { HopReport, HostDifference, MigrationSummary, PlanRow, RatePoint } from "../schemas/migrations.ts";
import { Migration } from "../schemas/records.ts";

/** Settings for one migration, in place of the host's configuration. */
const migrateOptions = z.strictObject({
  iterationsMax: z.int().min(1).max(1000).exactOptional(),
  hotSendsMax: z
    .int()
    .min(1)
    .max(1000)
    .describe(
      "how often a block is sent in pre-copy; if the guest writes it again after that, it waits for post-copy",
    )
    .exactOptional(),
  sentInVainMax: z
    .number()
    .min(0)
    .max(1)
    .describe(
      "the share of the sent blocks that the guest may write again before the rest of its disk waits for post-copy",
    )
    .exactOptional(),
  writeSlowdownMax: z
    .number()
    .min(0)
    .max(0.95)
    .describe("the part of its write rate by which the VM may be slowed down")
    .exactOptional(),
  withinSeconds: z
    .int()
    .min(1)
    .describe(
      "how long the migration may take from its start: it sends no faster than that needs, and slows the guest's writes if it is late",
    )
    .exactOptional(),
  ...busyOptions.shape,
  dropPoints: z
    .boolean()
    .describe("the destination may give up the older points that it keeps of the VM")
    .exactOptional(),
  bandwidthMaxBytesPerSecond: z.int().min(1).exactOptional(),
  bandwidth: bandwidth.describe("limits by the hour, instead of bandwidthMaxBytesPerSecond").exactOptional(),
});

const forceCpu = z
  .boolean()
  .describe("move a running Xen VM even to a processor that lacks features which its guest has seen")
  .exactOptional();

const migrate = z.strictObject({
  domain: reference,
  to: reference,
  generation,
  anywhere,
  first: z
    .boolean()
    .describe("put this migration before all waiting ones, even if it waits already")
    .exactOptional(),
  forceCpu,
  check: z
    .boolean()
    .describe("check and mend both sides first, and begin no migration if damage is left")
    .exactOptional(),
  options: migrateOptions.exactOptional(),
});

export type MigrateOptions = z.output<typeof migrateOptions>;

export const migrationMethods = {
  /**
   * Forecasts a migration to each host. `measure`: first measures the links that were not measured within the last
   * hour. `nearest`: asks the hosts that probably need the least data, until this many would accept the VM.
   */
  plan: method({
    params: z.strictObject({
      domain: reference,
      measure: z.boolean().exactOptional(),
      nearest: z.int().min(1).exactOptional(),
      ...busyOptions.shape,
    }),
    result: z.array(PlanRow).readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
  differences: method({
    params: z.strictObject({ domain: reference, to: reference, forceCpu }),
    /**
     * The differences between the two hosts that matter to the VM. Empty if there are none, or if the other host cannot
     * be asked.
     */
    result: z.array(HostDifference).readonly(),
    audited: false,
  }),
  /**
   * Moves a VM. The migration continues when the client disconnects. `cancel` can end it until the destination takes
   * the VM over.
   */
  migrate: method({
    params: migrate,
    result: HopReport,
    event: MigrationSummary,
    audited: ["to", "first", "forceCpu", "check", "options"],
    forwarded: byHandler("migrate"),
  }),
  /** Cancels a migration. Answers when it is certain that the VM stays on this host. */
  cancel: method({
    params: travellingParams,
    result: z.strictObject({
      domain: z.string(),
      name: z.string(),
      migration: z.string(),
      hostName: z.string().describe("where the VM certainly stays"),
    }),
    audited: [],
    forwarded: byHandler("cancel"),
  }),
  /** Lists the VMs that `drain` has shut down on a host, by default on this one. */
  drained: method({
    params: z.strictObject({ host: reference.exactOptional() }),
    result: z.array(DrainedDomain).readonly(),
    audited: false,
    forwarded: byHandler("start"),
  }),
  /** Changes the speed limit of a migration that runs or waits. An empty list removes all limits. */
  bandwidth: method({
    params: z.strictObject({ ...travellingParams.shape, bandwidth }),
    result: z.strictObject({ domain: z.string(), name: z.string(), migration: z.string() }),
    audited: ["bandwidth"],
    forwarded: byHandler("migrate"),
  }),
  /**
   * Lists the migrations of this host's VMs, the newest first. `migration`: only the one with this id. `lately`: only
   * those from this host that run, or ended within the last minute.
   */
  migrations: method({
    params: z.strictObject({
      migration: reference.exactOptional(),
      lately: z.literal(true).exactOptional(),
    }),
    result: z.array(Migration).readonly(),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Returns how fast a migration was over its whole time. Empty if it ended before this daemon started. */
  rates: method({
    params: z.strictObject({ migration: reference }),
    result: z.array(RatePoint).readonly(),
    audited: false,
    http: {
      path: "/migrations/{migration}/rates",
      summary: "How fast it was, over its whole time; empty if it ended in an earlier life of this daemon",
    },
  }),
};
