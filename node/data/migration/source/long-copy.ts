/**
 * Decides whether a migration begins with a recovery point (POINTS.md §22.13). It goes by this host's own records, so a
 * short migration loses no round trip.
 */

import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { isSuspicious } from "../../../../protocol/ladder.ts";
import { SCHEDULES_MAX } from "../../../../protocol/limits.ts";
import { copiesOf } from "../../../../storage/metadata/known-copies.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { dataBytesOf } from "../../../hypervisors/kernel/data-bytes.ts";
import type { HeldPoints } from "../../../ipc/held-points.ts";
import { readGenerationLog } from "../../domains/disks/stored-log.ts";
import { addTo } from "../../snapshot/write-tracking.ts";
import { bytesOf } from "../../transfer/block-sets.ts";
import type { RateLimiter } from "../../transfer/rate-limiter.ts";
import { isSlow } from "../../transfer/slow-link.ts";
import type { OutgoingDeps } from "./outgoing-deps.ts";

export type LongCopyDeps = Pick<OutgoingDeps, "domains" | "metadata" | "forecasts" | "replication"> & {
  pointsOf(host: string, domain: string): Promise<HeldPoints | undefined>;
};

const LONG_SECONDS = 30;
/** With less data on the disks, the memory takes most of the time in any case. */
const DATA_BYTES_MIN = 6 << 20;
/** A link that was never measured counts as one of 2.5 Gbit/s. */
const ASSUMED_BYTES_PER_SECOND = 300e6;
/** Small transfers make a link seem far slower than it is. */
const MEASURED_BYTES_PER_SECOND_MIN = 4e6;
const COMPARED_BYTES_PER_SECOND = 500e6;

export async function beginsWithPoint(
  deps: LongCopyDeps,
  record: DomainRecord,
  { host, limiter }: { host: string; limiter: RateLimiter },
): Promise<boolean> {
  const { domains, metadata, forecasts } = deps;
  const { id } = record;
  if (record.state !== "running" || domains.vbds.attachment(id)?.openPassReader === undefined) return false;
  const link = (await forecasts.linkBytesPerSecond(record, host)) ?? ASSUMED_BYTES_PER_SECOND;
  const bytesPerSecond = Math.min(Math.max(link, MEASURED_BYTES_PER_SECOND_MIN), limiter.bytesPerSecond);
  const dataBytes = await dataBytesOf(await domains.vbds.filesOf(record));
  if (dataBytes < DATA_BYTES_MIN) return false;
  if (dataBytes / Math.min(bytesPerSecond, COMPARED_BYTES_PER_SECOND) <= LONG_SECONDS) return false;
  let seconds = dataBytes / bytesPerSecond;
  const isFirst = !(await hasCopy(deps, id, host));
  if (!isFirst) {
    const changed = await changedSinceCopy(deps, record, host);
    seconds =
      changed === undefined ? dataBytes / COMPARED_BYTES_PER_SECOND : bytesOf(changed) / bytesPerSecond;
  }
  if (seconds <= LONG_SECONDS) return false;
  const held = await deps.pointsOf(host, id);
  if (held?.atMove === undefined) return false;
  // Only pre-copy lets the destination find blocks on its other disks, which can save most of the time.
  const mayFindBlocks = held.atMove.hasTemplates || (await hasOtherDisks(deps, id, host));
  if (isFirst && mayFindBlocks && isSlow(undefined, { bytesPerSecond })) return false;
  const replications = await metadata.replications.list(id);
  const known = replications.find((each) => each.host === host);
  // The point is stored as an ended replication, and a VM can have only so many. Leave room for `protect`.
  if (known === undefined && replications.length >= SCHEDULES_MAX / 2) return false;
  // A new point would push older ones out, which a migration sets aside.
  return known?.everyMs !== undefined || held.points.length <= 1;
}

async function hasCopy({ metadata }: LongCopyDeps, id: string, host: string): Promise<boolean> {
  const copies = copiesOf(await metadata.replicas.list(id), await metadata.replications.list(id));
  return copies.some((copy) => copy.host === host);
}

/** Whether another VM has left its disks on the host. */
async function hasOtherDisks({ metadata }: LongCopyDeps, id: string, host: string): Promise<boolean> {
  return (await metadata.replicas.list()).some((each) => each.host === host && each.domain !== id);
}

/** Returns the blocks that the host's copy lacks, up to the last harvest; undefined if it has to be compared. */
async function changedSinceCopy(
  { domains, metadata, replication }: LongCopyDeps,
  record: DomainRecord,
  host: string,
): Promise<readonly BlockBitmap[] | undefined> {
  const written = domains.vbds.attachment(record.id)?.written() ?? [];
  const point = (await metadata.replications.list(record.id)).find((each) => each.host === host)?.point;
  const left = await metadata.replicas.get(record.id, host);
  let changed = point && (await replication.since(record, host, point, written));
  if (left !== undefined && left.generation >= (point?.generation ?? 1)) {
    const earlier = (await readGenerationLog(metadata, record)).since(left.generation);
    changed = earlier && addTo(earlier, written);
  }
  return changed?.some(isSuspicious) ? undefined : changed;
}
