/** Schemas of migrations: forecasts, progress, and results. */

import { z } from "zod";
import type { SyncMethod } from "../../../protocol/messages.ts";
import { Way } from "./hosts.ts";
import { PlanNetwork } from "./networks.ts";
import { Protection } from "./replication.ts";
import { Bytes, Count, GenerationNumber, Milliseconds, Seconds, Time } from "./values.ts";

const SyncMethodName = z
  .enum(["bitmaps", "hashes", "allocated", "everything"] satisfies readonly SyncMethod[])
  .describe("how the blocks to send are found, the cheapest way first");

const CpuShare = z.number().min(0).max(1).describe("the fraction of its CPU time that the slowed guest has");

/** A predicted time. Nine of ten migrations should take between `lowMs` and `highMs`. */
const Expected = z.strictObject({
  likelyMs: Milliseconds,
  lowMs: Milliseconds,
  highMs: Milliseconds,
  isGuess: z.boolean().describe("true until five migrations show how good such forecasts are"),
});

/** How long a migration will probably take. Time that it waits for its turn, or for a lost link, is not included. */
export const Forecast = z.strictObject({
  total: Expected.describe("from its begin until the destination has every block"),
  downtime: Expected.describe("how long the guest will stand still"),
  followsBytes: Bytes.describe(
    "the VM writes faster than the link carries: about so much of its disks follows after the handover",
  ).exactOptional(),
  busy: z
    .strictObject({
      outcome: z
        .enum(["slowed", "long-pause", "restarts", "stays"])
        .describe(
          "it moves after slowing, or with a pause above the goal; it is restarted; or it cannot move",
        ),
      slowedMs: Milliseconds.describe("how long it will be slowed"),
      limitMs: Milliseconds.describe("the longest pause that is allowed"),
    })
    .describe("the guest writes memory faster than the link carries it")
    .exactOptional(),
  restsOn: z.array(z.string()).readonly().describe("where its figures come from, the link's rate first"),
});
export type Forecast = z.infer<typeof Forecast>;

const Accuracy = z.strictObject({
  forecasts: Count,
  halfWithin: z.number().min(0).describe("half of them were off by at most this fraction"),
  worst: z.number().min(0).describe("the outcome by the forecast, where they differed most"),
});
export type Accuracy = z.infer<typeof Accuracy>;

/** One pass over the disk while the guest still runs at the source. */
export const Pass = z.strictObject({
  sentBytes: Bytes,
  writtenBytes: Bytes.describe("what the guest wrote during the pass; the next pass sends it"),
  durationMs: Milliseconds,
  withMemory: z.literal(true).describe("the memory was sent during the pass, too").exactOptional(),
});
export type Pass = z.infer<typeof Pass>;

const passes = z
  .array(Pass)
  .readonly()
  .describe("the passes over the disk that have ended; absent in reports of earlier versions")
  .exactOptional();

export const Progress = z.strictObject({
  phase: z
    .string()
    .describe("the state machine's phase (reconciling, pre-copy, post-copy …), or waiting for its turn"),
  place: Count.describe("its place among the migrations that wait on its host, from 1").exactOptional(),
  iteration: Count,
  sentBytes: Bytes,
  totalBytes: Bytes.exactOptional(),
  memoryBytes: Bytes,
  rateBytesPerSecond: z.number().min(0),
  dirtyRateBytesPerSecond: z.number().min(0),
  remainingBlocks: Count,
  etaSeconds: Seconds.exactOptional(),
  connected: z.boolean().describe("false while the link is down; the migration waits for it"),
  forecast: Forecast.describe("as it was when the migration began").exactOptional(),
  memoryPass: z
    .strictObject({
      number: Count,
      leftBytes: Bytes.describe("the memory that a guest would have to wait for if it were frozen now"),
      pauseMs: Milliseconds.describe("how long it would stand still"),
      cpuShare: CpuShare.exactOptional(),
    })
    .describe("the present pass over the memory, from the second one on")
    .exactOptional(),
  leftSeconds: Seconds.describe(
    "until the destination has every block, by what is true now; it may rise",
  ).exactOptional(),
  passes,
});
export type Progress = z.infer<typeof Progress>;

/** How fast a migration sent data at one moment, and how fast its guest wrote, in bytes per second. */
export const RatePoint = z.strictObject({
  atMs: z.number().describe("milliseconds since 1970"),
  sent: z.number().min(0),
  written: z.number().min(0).describe("by the guest"),
});
export type RatePoint = z.infer<typeof RatePoint>;

export const MigrationSummary = z.strictObject({
  ...Progress.shape,
  migration: z.string(),
  fromName: z.string(),
  toName: z.string(),
});
export type MigrationSummary = z.infer<typeof MigrationSummary>;

const replicationEffects = {
  replicationChanges: z
    .array(z.strictObject({ from: z.string(), to: z.string() }))
    .readonly()
    .describe("after the migration, the VM is replicated to the host `to` instead of `from`")
    .exactOptional(),
  pointsLost: z
    .strictObject({ points: z.array(z.string()).readonly(), reason: z.string() })
    .describe("recovery points from earlier visits that the destination deletes, the newest first")
    .exactOptional(),
};

/** The result of a finished migration: how long it took, how long the guest was paused, and how much was sent. */
export const HopReport = z.strictObject({
  migration: z.string(),
  domain: z.string(),
  from: z.string(),
  to: z.string(),
  generation: GenerationNumber,
  rung: SyncMethodName.describe("that of the most expensive disk"),
  reason: z.string(),
  diskBytesSent: Bytes,
  blocksChanged: Count,
  blocksResent: Count.describe("how many blocks were sent again: all sent blocks, less the distinct ones"),
  blocksResentAfterLoss: Count.describe(
    "the part of blocksResent that was sent again only because the first copy was lost: the link broke, or the " +
      "destination restarted; absent in reports of earlier versions",
  ).exactOptional(),
  bytesAllocated: Bytes,
  memoryBytesSent: Bytes,
  diskContentBytes: Bytes.describe(
    "the contents of the blocks that were sent, before they were compressed; absent in reports of earlier versions",
  ).exactOptional(),
  blocksFound: Count.describe(
    "blocks that were not sent, because the destination had the same contents on a disk",
  ).exactOptional(),
  memoryContentBytes: Bytes.describe("the same of the memory").exactOptional(),
  pagesFound: Count.describe(
    "pages of memory that were not sent, because the destination had kept them since the VM's last stay there",
  ).exactOptional(),
  connections: z
    .strictObject({ disk: Count, memory: Count })
    .describe("the most TCP connections that the disks, and the memory, used at a time")
    .exactOptional(),
  limitedBy: z
    .enum(["limit", "link", "processor", "disk", "destination"])
    .describe(
      "what the copy waited for most: the bandwidth limit or deadline, the link, the source's processor or disk, or " +
        "the destination's; absent if the copy was too short to tell",
    )
    .exactOptional(),
  downtimeMs: Milliseconds,
  disruptionMs: Milliseconds,
  totalMs: Milliseconds,
  pushed: Count,
  pulled: Count,
  superseded: Count,
  iterations: Count,
  comparedBytes: Bytes.describe(
    "what the source read of the disks to compare them; the destination read the same ranges",
  ).exactOptional(),
  ...replicationEffects,
  layers: z
    .strictObject({ bytesSent: Bytes, durationMs: Milliseconds })
    .describe("base images, CDs and kernels that were sent first; the other figures do not include them")
    .exactOptional(),
  wasOff: z
    .boolean()
    .describe("true if the VM was off: only its disks and its definition moved, and it stays off")
    .exactOptional(),
  writeShare: z
    .number()
    .describe("the fraction of its write rate that the VM kept in pre-copy; 1 if it was not slowed"),
  slowed: z
    .strictObject({ cpuShare: CpuShare, durationMs: Milliseconds })
    .describe("how far at the end, and for how long, the guest was slowed because it wrote too much memory")
    .exactOptional(),
  wasRestarted: z
    .literal(true)
    .describe(
      "the guest wrote too much memory: it was shut down, and booted at the destination; downtimeMs spans that",
    )
    .exactOptional(),
  lateEdit: z
    .string()
    .describe(
      "a file on the source with settings that were edited there after the handover; the VM lacks that edit",
    )
    .exactOptional(),
  bootNotes: z
    .array(z.string())
    .readonly()
    .describe("warnings from the boot of a restarted guest, such as that its failover is still off")
    .exactOptional(),
  doubts: z
    .array(z.string())
    .readonly()
    .describe(
      "warnings that the disks had blocks in doubt, which the migration may have copied; the history does not keep them",
    )
    .exactOptional(),
  downtimeMaxMs: Milliseconds.describe("the limit that was set for the downtime").exactOptional(),
  blocksLeft: Count.describe(
    "blocks unsent when the VM was frozen: sent in post-copy, or overwritten by the guest first",
  ),
  forecast: Forecast.describe(
    "as it was when the migration began; absent if the link had not been measured",
  ).exactOptional(),
  passes,
});
export type HopReport = z.infer<typeof HopReport>;

export const PlanVbd = z.strictObject({
  name: z.string(),
  rung: SyncMethodName,
  reason: z.string(),
  blocks: Count,
  bytes: Bytes,
  origin: z
    .string()
    .describe("the qcow2 image that this disk was copied from here, without the image's snapshots")
    .exactOptional(),
});
export type PlanVbd = z.infer<typeof PlanVbd>;

/** Something that a host lacks to run a VM. */
export const HostDifference = z.strictObject({
  text: z.string(),
  isFatal: z.boolean().describe("the VM cannot run there, so it is not moved there"),
});

export type HostDifference = z.infer<typeof HostDifference>;

export const PlanRow = z.strictObject({
  host: z.string(),
  hostName: z.string(),
  reachable: z.boolean(),
  way: Way.describe("the way that disks and memory would take").exactOptional(),
  vbds: z.array(PlanVbd).readonly(),
  layers: z
    .array(z.strictObject({ name: z.string(), use: z.string(), bytes: Bytes }))
    .readonly()
    .describe("base images, CDs and kernels that the host lacks; `bytes` includes them")
    .exactOptional(),
  bytes: Bytes,
  memoryBytes: Bytes.describe(
    "memory that would be sent, without what the guest changes meanwhile",
  ).exactOptional(),
  forecast: Forecast.exactOptional(),
  noForecast: z.string().describe("why there is no forecast").exactOptional(),
  accuracy: Accuracy.describe(
    "how good the forecasts of this VM's migrations from here were",
  ).exactOptional(),
  refusal: z.string().describe("why the destination would refuse the VM").exactOptional(),
  protection: Protection.describe("the replication to that host").exactOptional(),
  ...replicationEffects,
  networks: z
    .array(PlanNetwork)
    .readonly()
    .describe("whether the VM would keep its addresses")
    .exactOptional(),
  differences: z
    .array(HostDifference)
    .readonly()
    .describe("what the destination lacks of what the running VM needs")
    .exactOptional(),
});
export type PlanRow = z.infer<typeof PlanRow>;

/** A failed migration. The VM stayed on its host. */
export const FailedMigration = z.strictObject({
  migration: z.string(),
  toName: z.string(),
  endedAt: Time,
  code: z.string(),
  message: z.string(),
  remedy: z.string().exactOptional(),
});
export type FailedMigration = z.infer<typeof FailedMigration>;

/** One generation of a VM (its time on one host), and the migration that began it. */
export const HistoryRow = z.strictObject({
  generation: GenerationNumber,
  host: z.string(),
  hostName: z.string(),
  startedAt: Time.exactOptional(),
  hop: HopReport.describe(
    "the cost of the migration that began this stay; only the host that the VM left knows it",
  ).exactOptional(),
  custody: z
    .strictObject({ kind: z.string(), fromName: z.string(), signedBy: z.array(z.string()).readonly() })
    .describe("the certificate with which the stay began; the first stay has none")
    .exactOptional(),
  failures: z
    .array(FailedMigration)
    .readonly()
    .describe("migrations that failed during this stay, the newest first; only the stay's host knows them")
    .exactOptional(),
  recovered: z
    .strictObject({ outcome: z.string(), facts: z.record(z.string(), z.unknown()) })
    .describe(
      "set when the stay began with recover instead of a migration: what happened, and what was recorded",
    )
    .exactOptional(),
});
export type HistoryRow = z.infer<typeof HistoryRow>;
