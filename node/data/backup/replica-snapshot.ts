/** Reads a complete recovery point of this host's replica of another host's VM, while newer points arrive. */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import { changedBlocks } from "../../../storage/logs/point-view.ts";
import type { IncomingPoints } from "../replicas/incoming-points.ts";
import type { PinnedPoint } from "../replicas/point-pins.ts";
import { type BackupMarks, type BasePoint, isBase } from "./backup-marks.ts";
import type { DiskSnapshot, SnapshotRequest } from "./disk-snapshot.ts";

export type ReplicaSnapshotDeps = { points: Pick<IncomingPoints, "list" | "pin" | "pinSetAside"> };

/** A request for a snapshot of a replica. `sinceAtMs`: when the point `since` was taken. */
type CopyRequest = SnapshotRequest & {
  point?: string | undefined;
  sinceAtMs?: number | undefined;
  marks?: BackupMarks;
};

/**
 * Opens the point with this name, or the newest one. With `marks`, a later backup can ask what has changed since.
 * Throws POINT_UNKNOWN.
 */
export async function replicaSnapshot(
  { points }: ReplicaSnapshotDeps,
  domain: string,
  { point, since: sinceName, sinceAtMs, onEnd, marks }: CopyRequest,
): Promise<DiskSnapshot> {
  const setAside = await points.pinSetAside(domain, { point, onEnd });
  const pinned = setAside ?? (await points.pin(domain, { ...(point !== undefined && { point }), onEnd }));
  const vbds: DiskSnapshot["vbds"][number][] = [];
  const close = async (): Promise<void> => {
    await Promise.all(vbds.map(({ store }) => store.close()));
    await pinned.release();
  };
  try {
    for (const vbd of pinned.vbds) vbds.push({ name: vbd.name, store: pinned.open(vbd) });
    const { name, atMs, isFrozen, warning } = pinned;
    const snapshot = {
      name,
      atMs,
      isFrozen,
      domain: pinned.domain,
      vbds,
      warning,
      refuseChanged: () => pinned.refuseChanged(),
      damage: () => pinned.damage,
      close,
    };
    // A point that was set aside is not connected to the replica's undo logs, so its changes are not known.
    if (setAside !== undefined) return snapshot;
    const known = [...(await points.list(domain)), ...((await marks?.points(domain)) ?? [])];
    const since = sinceName === undefined ? undefined : baseOf({ name: sinceName, atMs: sinceAtMs }, known);
    const newest = async (): Promise<{ name: string; atMs: number } | undefined> =>
      (await points.list(domain))[0];
    const overwritten = (): BlockBitmap[] =>
      pinned.vbds.map((vbd) => changedBlocks(vbd.segments(), vbd.sizeBytes));
    const marked = await marks?.mark(domain, { name, atMs, vbds: pinned.vbds, newest, overwritten }, since);
    const changed = (since === undefined ? undefined : await sinceKept(points, pinned, since)) ?? marked;
    return { ...snapshot, ...(changed && { changed }) };
  } catch (error) {
    await close();
    throw error;
  }
}

/** Resolves `base` among the `known` points. Undefined if it has no time and its name is ambiguous. */
function baseOf(base: BasePoint, known: readonly BasePoint[]): BasePoint | undefined {
  const times = new Set(known.filter(({ name }) => name === base.name).map(({ atMs }) => atMs));
  return base.atMs === undefined && times.size > 1 ? undefined : base;
}

/** Returns the blocks that were written between two points; undefined if the replica does not keep `since`. */
async function sinceKept(
  points: ReplicaSnapshotDeps["points"],
  point: PinnedPoint,
  since: BasePoint,
): Promise<BlockBitmap[] | undefined> {
  // Ignore the error: the replica has no such point.
  const other = await points
    .pin(point.domain.id, { point: since.name, onEnd: async () => {} })
    .catch(() => undefined);
  if (other === undefined) return undefined;
  try {
    if (!isBase(other, since)) return undefined;
    return point.vbds.map(({ name, sizeBytes, segments }) => {
      const found = other.vbds.find((vbd) => vbd.name === name);
      const [ours, theirs] = [segments(), found?.segments() ?? []];
      // Undo logs that are newer than both points are in both lists. The logs in only one list lie between the points.
      const between = [...ours, ...theirs].filter((log) => ours.includes(log) !== theirs.includes(log));
      const blocks = changedBlocks(between, Math.min(sizeBytes, found?.sizeBytes ?? 0));
      blocks.grow(blockCountOf(sizeBytes), { isSet: true });
      return blocks;
    });
  } finally {
    await other.release();
  }
}
