/** Schemas of `status`: whether all is fine, and what needs attention. */

import { z } from "zod";
import { LastBackup } from "./backups.ts";
import { CopyCheck } from "./checks.ts";
import { RelayQuota } from "./networks.ts";
import { Protection } from "./replication.ts";
import { Count, GenerationNumber, Time } from "./values.ts";

/** The kinds of problems. Alerts of a monitoring system use the same codes. */
export const StatusProblemCode = z.enum([
  "DOMAIN_CONFLICT",
  "HOST_TWICE",
  "HOST_EXCLUDED",
  "HOST_TOO_OLD",
  "CLOCK_WRONG",
  "HTTP_PORT_TAKEN",
  "DOMAIN_IN_DOUBT",
  "DOMAIN_CRASHED",
  "DISK_REPLACED",
  "DISK_HANGS",
  "DATA_PROCESS_SILENT",
  "PATH_FOREIGN",
  "HOST_SILENT",
  "SOURCE_SILENT",
  "MIGRATION_FAILED",
  "MIGRATION_STUCK",
  "SETTING_DOUBTFUL",
  "DOMAINS_UNLISTED",
  "DOMAIN_UNREGISTERED",
  "PATH_NARROW",
  "PORTS_NOT_OPENED",
  "NO_WAY",
  "DISK_NEARLY_FULL",
  "DISK_NOT_SAVED",
  "SETTINGS_NOT_SAVED",
  "TRACKER_NOT_TRUSTED",
  "COPY_DOES_NOT_BOOT",
  "COPY_NOT_TRIED",
  "COPY_NEWER",
  "COPY_LATE",
  "COPY_MISSING",
  "COPY_DAMAGED",
  "COPY_MENDED",
  "COPY_NOT_CHECKED",
  "DISK_DIFFERS",
  "BACKUP_FAILED",
  "BACKUP_OLD",
  "RESTART_STUCK",
  "RESTART_UNREADY",
  "RESTART_NO_ROOM",
  "RESTART_NEEDS_RELAY",
  "DOMAIN_RESTARTED",
  "NETWORK_TWICE",
  "NETWORK_CUT_OFF",
  "NETWORK_LINK_DOWN",
  "NETWORK_LACKING",
  "NETWORK_NO_ROUTER",
  "NETWORK_REMOVED",
  "NETWORK_PORT_BUSY",
  "RESTART_WITHOUT_LAN",
  "RELAY_LIMIT",
  "DOMAIN_WAITS_FOR_DISK",
  "HEALTH_UNKNOWN",
  "MAINTENANCE_RUNS",
  "MAINTENANCE_STOPPED",
  "HOST_IN_MAINTENANCE",
  "RULE_BROKEN",
]);
export type StatusProblemCode = z.infer<typeof StatusProblemCode>;

/** A problem that people should look at. */
export const StatusProblem = z.strictObject({
  code: StatusProblemCode,
  isUrgent: z.boolean(),
  says: z.string().describe("one sentence: what is so, and what follows from it"),
  remedy: z.string().describe("what to do, as a command where there is one").exactOptional(),
  domain: z.string().describe("the name of the VM that this is about").exactOptional(),
  host: z.string().describe("the name of the host that this is about").exactOptional(),
  domains: z
    .array(z.string())
    .readonly()
    .describe("if this is about several VMs: the names of the first 100")
    .exactOptional(),
});
export type StatusProblem = z.infer<typeof StatusProblem>;

/** A part of `Health`. `problems`: `wants`, and the checks that have found something. */
export const HealthPart = z.enum(["problems", "replicated", "checks"]);
export type HealthPart = z.infer<typeof HealthPart>;

/** A host's report on the health of its VMs, and of the replicas that it keeps. */
export const Health = z.strictObject({
  wants: z
    .array(StatusProblem.extend({ code: z.string().describe("a later version may have more codes") }))
    .readonly()
    .describe("the urgent ones first"),
  replicated: z
    .array(
      z.strictObject({
        domain: z.string(),
        generation: GenerationNumber,
        protection: z.array(Protection).readonly(),
      }),
    )
    .readonly()
    .describe("the host's VMs with replication; those with a late replica first"),
  checks: z
    .array(CopyCheck)
    .readonly()
    .describe("the host's stored copies; the damaged ones first")
    .exactOptional(),
});
export type Health = z.infer<typeof Health>;

export const Status = z.strictObject({
  isFine: z.boolean().describe("false while something urgent is in wants"),
  sentence: z.string(),
  wants: z.array(StatusProblem).readonly().describe("the most urgent first"),
  relays: z
    .array(RelayQuota)
    .readonly()
    .describe("this host and its relays, if they have a monthly limit")
    .exactOptional(),
  backups: z.array(LastBackup).readonly().describe("of the VMs that have had a backup").exactOptional(),
  counts: z.strictObject({
    hosts: Count.describe("members of the cluster, with this host"),
    hostsAlive: Count,
    domains: Count,
    domainsRunning: Count,
    domainsUnlisted: Count.describe(
      "VMs among `domains` whose names and states are not known here",
    ).exactOptional(),
    migrations: Count.describe("migrations of this host's VMs that go on or wait for their turn"),
  }),
  hostName: z.string().describe("the host that says this; another host may see the cluster differently"),
  at: Time,
});
export type Status = z.infer<typeof Status>;
