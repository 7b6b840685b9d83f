/** Builds the labels of a copy that a migration overwrites without undo logs, or that a guest runs on. */

import type { ReplicaRecord } from "../../../storage/metadata/records.ts";

/** The reason in the label of a copy that a migration writes to. It is stored, and decides `isWorthContinuing`. */
export const CUT_SHORT = "a migration to this host was cut short";

type Place = Pick<ReplicaRecord, "domain" | "host" | "updatedAt">;

/** The copy is being overwritten. `generation` still tells which state it held before. */
export function overwrittenLabel(
  place: Place,
  before: Pick<ReplicaRecord, "generation" | "dirtySince"> | undefined,
): ReplicaRecord {
  const { generation = 0, dirtySince = place.updatedAt } = before ?? {};
  return { ...place, generation, dirtySince, state: "receiving", reason: CUT_SHORT };
}

/** This host has no replica any more, because the VM itself runs on the copy. */
export function runningLabel(place: Place): ReplicaRecord {
  return { ...place, generation: 0, state: "unknown", reason: "the VM runs on this copy" };
}

/** Whether the attempt that has stored this label was the first one to write to the copy. */
export function isFirstAttempt({ dirtySince, updatedAt }: ReplicaRecord): boolean {
  return dirtySince === updatedAt;
}

/** After a failed migration, the copy counts as its generation again. With newer blocks mixed in, no guest may boot from it. */
export function restoredLabel(
  { dirtySince, reason: _reason, ...label }: ReplicaRecord,
  { updatedAt, hasWritten }: { updatedAt: number; hasWritten: boolean },
): ReplicaRecord {
  // A `dirtySince` older than this attempt's label means that an earlier attempt has written to the copy.
  const isMixed = hasWritten || (dirtySince !== undefined && dirtySince < label.updatedAt);
  return { ...label, updatedAt, state: "whole", ...(isMixed && { dirtySince: dirtySince ?? updatedAt }) };
}
