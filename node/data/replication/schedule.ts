/** The state of one replication schedule in memory, and what users are told about it. */

import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { Claim } from "../../../protocol/failover/claim.ts";
import type { Schedule as ToldSchedule } from "../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { ReplicationRecord } from "../../../storage/metadata/records.ts";
import { versionRefusalIn, wordsOf } from "../../errors/peer-words.ts";
import type { ReplicaStatus } from "../../ipc/data-side.ts";
import type { RateLimiter } from "../transfer/rate-limiter.ts";
import type { LackingCopies } from "./lacking-copies.ts";
import type { OutgoingPoint } from "./outgoing-point.ts";
import { PointRefused } from "./point-talk.ts";

/** The number of refusals in a row that count as temporary: the other host may be busy with the replica. */
const PASSING_REFUSALS_MAX = 2;

export type ScheduledRecord = ReplicationRecord & { everyMs: number };

export type Schedule = {
  record: ScheduledRecord;
  more: Pick<ToldSchedule, "keep" | "quiesce">;
  limiter: RateLimiter;
  sending?: OutgoingPoint | undefined;
  /** When the next recovery point is due. */
  dueAtMs: number;
  /** Why the last attempt failed, or why there was none; undefined if the last one succeeded. */
  problem?: string | undefined;
  /** The last attempt gave way to another job, or was the first to fail. Its `problem` ends when the next one sends. */
  isProblemPassing?: boolean;
  /** How many attempts in a row have failed. */
  failures: number;
  /** How many of the failed attempts were refused by the other host. */
  refusals?: number;
  /** The VM is off, and the replica lacks nothing. */
  isLast?: boolean;
  /** While `isLast` is set: when to ask the replica's host again whether it still has that point. */
  checkAtMs?: number;
  /** A failed migration may have overwritten the replica's point, and the replica's host has not answered since. */
  isPointInDoubt?: boolean;
  /** Only one point is sent, ahead of a migration. The record is stored as that of an ended replication. */
  isOnce?: true;
  /** How fast the last point was sent, and why the guest's file systems were not frozen for it. */
  sentBytesPerSecond?: number | undefined;
  notFrozen?: string | undefined;
  /** Why the other host refused the VM's current settings. Its last point was sent with older settings. */
  refusedSettings?: string | undefined;
  /** The VM's layers, as JSON, when the other host last said that it has them. */
  layersThere?: string | undefined;
  /** How much of the layers that are being sent is left. */
  layerBytesLeft?: number | undefined;
};

export function isScheduled(record: ReplicationRecord): record is ScheduledRecord {
  return record.everyMs !== undefined;
}

/** Whether the replica's point is from before the VM's last failover, or from before its failover was enabled. */
export function isTooOldForFailover({ record: { point } }: Schedule, claim: Claim | undefined): boolean {
  return (
    point !== undefined && claim !== undefined && claim.wish !== "ended" && point.generation < claim.since
  );
}

/**
 * Returns what users are shown of a schedule. `sending`: the schedule's point that is being sent. `copies`: undefined
 * while the VM's disks are closed.
 */
export function lookOf(
  schedule: Schedule,
  sending: OutgoingPoint | undefined,
  copies: LackingCopies | undefined,
): ReplicaStatus {
  const { record, more, isLast, notFrozen, refusals = 0 } = schedule;
  const { host, everyMs, point, bandwidth } = record;
  const leftBytes = sending?.leftBytes ?? schedule.layerBytesLeft;
  const comparison = sending?.comparison;
  const problem =
    schedule.isProblemPassing && (leftBytes ?? comparison) !== undefined ? undefined : schedule.problem;
  const sentBytesPerSecond = sending?.bytesPerSecond ?? schedule.sentBytesPerSecond;
  const since = copies?.lacks.since(host, point);
  const behindBytes = since?.reduce((sum, { population }) => sum + population * BLOCK_SIZE_BYTES, 0);
  return {
    host,
    everyMs,
    ...more,
    ...(bandwidth && { bandwidth }),
    ...(point && { point }),
    ...(problem !== undefined && { problem }),
    ...(refusals > PASSING_REFUSALS_MAX && { isRefused: true }),
    ...(isLast && { isLast }),
    ...(notFrozen !== undefined && { notFrozen }),
    ...(leftBytes !== undefined && { leftBytes }),
    ...(comparison && { comparison }),
    ...(behindBytes !== undefined && { behindBytes }),
    ...(sentBytesPerSecond !== undefined && { sentBytesPerSecond }),
  };
}

/** Says why an attempt has failed. `domain` and `host` are names. */
export function problemOf(
  error: unknown,
  { domain, host, keep = 1 }: { domain: string; host: string; keep?: number },
): string {
  if (error instanceof PointRefused && error.code === "DESTINATION_FULL" && keep > 1)
    return `${host} says: ${wordsOf(host, error.message)}; a smaller --keep frees space there at once`;
  if (error instanceof PointRefused) return `${host} says: ${wordsOf(host, error.message)}`;
  const { code } = error as { code?: string };
  if (code === "HOST_UNKNOWN")
    return `${host} was revoked, or has left the cluster; ${toType`sojourn protect ${domain} --auto`} chooses another host, ${toType`sojourn end replication ${domain} ${host}`} ends this`;
  return versionRefusalIn(error) ?? messageOf(error);
}
