/**
 * Records what this host's replica of another host's running VM contains. A replica is complete (`whole` in
 * identifiers) if it is exactly one recovery point, or the end of a generation. While a newer point arrives, undo logs
 * keep the blocks that it overwrites. Older undo logs lead back to older points.
 */

import type { DomainDescription, Point } from "../../../protocol/messages.ts";
import { isSameState, nameOfState } from "../../../protocol/points/kept.ts";
import { nameOfPoint, stateAt } from "../../../protocol/points/messages.ts";
import type { HeldFile } from "../../../storage/files/held-file.ts";
import { isMissing, isPresent } from "../../../storage/files/missing.ts";
import type { Commit } from "../../../storage/metadata/migration-journal.ts";
import { isBootable, type OwnCopy, ownCopy } from "../../../storage/metadata/own-copy.ts";
import type { KeptPointsRecord } from "../../../storage/metadata/point-records.ts";
import type { PointRecord, ReplicaRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import type { DataDeps } from "../deps.ts";
import { changeOf } from "../domains/disks/vbd-identity.ts";
import type { HostDomains } from "../domains/host-domains.ts";

export type CopyStateDeps = DataDeps<"self" | "metadata" | "paths" | "clock" | "log"> & {
  domains: Pick<HostDomains, "exclusive" | "locks" | "vbds">;
};

type Vbds = Pick<DomainDescription, "id" | "vbds">;
export type WholeState = NonNullable<PointRecord["whole"]>;

/**
 * Returns the records which say that the replica is complete. The replica's files must be closed, and on disk. `held`:
 * see `HostVbds.identify`.
 */
export async function wholeCommit(
  { self, domains, clock }: Pick<CopyStateDeps, "self" | "domains" | "clock">,
  { id, vbds }: Vbds,
  { whole, ...record }: Pick<PointRecord, "source" | "state"> & { whole: WholeState },
  held?: readonly HeldFile[],
): Promise<Commit & { vbds: VbdRecord[] }> {
  const labelledAt = clock.wallMs();
  const label = { domain: id, host: self, generation: whole.generation, updatedAt: labelledAt };
  // Earlier versions know only replicas from a generation's end. Label any other replica "unknown", so that they
  // compare it.
  const reason = whole.point
    ? "it is a recovery point, not the state in which the VM left a host"
    : "another program may have written to the replica";
  const replica: ReplicaRecord = isAtEnd({ ...record, whole })
    ? { ...label, state: "whole" }
    : { ...label, state: "unknown", reason };
  return {
    vbds: await domains.vbds.identify({ id, vbds: [...vbds] }, held),
    replicas: [replica],
    point: { domain: id, labelledAt, ...record, whole },
  };
}

/** Returns the records which say that a point is arriving, and which undo logs lead back to the last complete state. */
export function receivingCommit(
  { self, clock }: Pick<CopyStateDeps, "self" | "clock">,
  record: Omit<PointRecord, "labelledAt">,
  reason = "the transfer of a recovery point was interrupted",
): Commit & { point: PointRecord } {
  const labelledAt = clock.wallMs();
  const { domain, whole } = record;
  const label = { domain, host: self, generation: whole?.generation ?? 0, updatedAt: labelledAt };
  return {
    replicas: [{ ...label, state: "receiving", reason }],
    point: { ...record, labelledAt },
  };
}

export function wholeOf({ generation, point }: WholeState): WholeState {
  return { generation, ...(point && { point }) };
}

/** Returns the states that the replica can be started from; undefined if there is none. */
export async function heldStates(
  { metadata, self, paths }: Pick<CopyStateDeps, "metadata" | "self" | "paths">,
  domain: string,
): Promise<KeptPointsRecord | undefined> {
  const { known, label, point: record } = await ownCopy({ metadata, self }, domain);
  if (known === undefined || known.owner === self) return undefined;
  const whole: WholeState | undefined = record?.whole ?? (isBootable(label) ? wholeOf(label) : undefined);
  if (whole === undefined) return undefined;
  const kept = record && (await metadata.keptPoints.get(domain));
  if (kept === undefined || !isSameState(kept.newest, whole))
    return { domain, keep: 1, newest: { ...whole, atMs: whole.point?.atMs ?? label!.updatedAt }, older: [] };
  // A user or an earlier version may have deleted an undo log. Its state and all older ones are lost then.
  const lost = kept.older.findIndex(({ undo, logs }) =>
    logs.some(({ vbd }) => isMissing(paths.undoLog(domain, vbd, undo))),
  );
  return lost < 0 ? kept : { ...kept, older: kept.older.slice(0, lost) };
}

/** Whether each disk of the copy has a record and a file. */
export function hasAllFiles({ known, disks }: OwnCopy): boolean {
  return disks.length === known?.vbds.length && disks.every(({ vbd }) => isPresent(vbd.path));
}

/** Whether the copy's files exist, and are unchanged since this host closed them. */
export async function isUntouched(copy: OwnCopy): Promise<boolean> {
  if (!hasAllFiles(copy)) return false;
  for (const { closed } of copy.disks) if ((await changeOf(closed)) !== undefined) return false;
  return true;
}

/**
 * Returns the replica's last complete point; undefined if `state` shows that anything but points may have changed the
 * replica.
 */
export function namedPoint({ whole, state }: PointRecord): Point | undefined {
  return whole?.point !== undefined && state === stateAt(state, whole.point) ? whole.point : undefined;
}

/**
 * Returns `state` with the suffix `@<name of whole>`, which means that only points have changed the replica since
 * `whole`.
 */
export function stateFrom(state: string, whole: WholeState): string {
  return `${state.split("@")[0]}@${nameOfState(whole)}`;
}

/**
 * Whether the replica's complete state is the end of a generation, and `state` shows that only points have changed it
 * since.
 */
export function isAtEnd({ whole, state }: Pick<PointRecord, "whole" | "state">): boolean {
  return whole !== undefined && whole.point === undefined && state === stateFrom(state, whole);
}

/**
 * Returns the replica's last complete state, if the replica certainly has exactly that state's blocks once an
 * interrupted point is undone. No point may arrive during the call.
 */
export async function exactState(
  { metadata, self }: Pick<CopyStateDeps, "metadata" | "self">,
  domain: string,
): Promise<WholeState | undefined> {
  const copy = await ownCopy({ metadata, self }, domain);
  const record = copy.point;
  // If the daemon was killed while a point arrived, the files have no recorded identity to compare with.
  if (record === undefined || copy.state === "killed" || !(await isUntouched(copy))) return undefined;
  return namedPoint(record) !== undefined || isAtEnd(record) ? record.whole : undefined;
}

/** Like `exactState`, but returns undefined for the end of a generation. */
export async function exactPoint(
  deps: Pick<CopyStateDeps, "metadata" | "self">,
  domain: string,
): Promise<Point | undefined> {
  return (await exactState(deps, domain))?.point;
}

/** Formats the point's time and name for users. */
export function timeOfPoint(point: Point): string {
  const time = new Date(point.atMs).toISOString().slice(0, 19).replace("T", " ");
  return `${time} UTC (point ${nameOfPoint(point)})`;
}
