/** Gives a backup a snapshot of one of this host's own VMs, as of now. */

import { randomBytes } from "node:crypto";
import { messageOf } from "../../../protocol/errors.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { HostDomains, Writes } from "../domains/host-domains.ts";
import type { PointSources } from "../replication/point-sources.ts";
import { runningDisks, type StoppedDeps, stoppedDisks } from "../snapshot/disks.ts";
import { checkerOf, type Snapshot, type SnapshotDeps, takeSnapshot } from "../snapshot/take.ts";
import { WriteTracking } from "../snapshot/write-tracking.ts";
import type { ReadChecker } from "../transfer/read-checker.ts";
import { MARKS_MAX } from "./backup-marks.ts";
import type { DiskSnapshot, SnapshotRequest } from "./disk-snapshot.ts";

export type OwnSnapshotDeps = SnapshotDeps & {
  domains: StoppedDeps & Pick<HostDomains, "jobs" | "writesNow">;
  /** Knows the writes since the backups that the VM's earlier hosts have made. */
  earlierBackups?: Pick<PointSources, "hasBackup" | "sinceBackup">;
};

type Marked = Pick<DiskSnapshot, "name" | "changed" | "whyWhole">;

/**
 * Takes a snapshot of the running VM, with frozen file systems if its guest agent answers. Its recovery points and other
 * backups go on meanwhile.
 */
export function snapshotRunning(
  deps: OwnSnapshotDeps,
  domain: DomainRecord,
  request: SnapshotRequest,
): Promise<DiskSnapshot> {
  const taken = Promise.withResolvers<DiskSnapshot>();
  const closing = Promise.withResolvers<void>();
  const close = (): Promise<void> => {
    closing.resolve();
    return returned;
  };
  const lent = deps.domains.jobs.run(domain, "backup", ({ signal }) => {
    const attachment = deps.domains.vbds.attachment(domain.id);
    if (attachment?.points === undefined) throw new Error("the VM's disks are not open");
    const disks = runningDisks(attachment);
    const checker = checkerOf(deps, disks, { domain });
    const held = disks.hold(async () => {
      const marked: Marked = { name: "" };
      const snapshot = await takeSnapshot(deps, disks, {
        domain,
        quiesce: true,
        checker,
        atInstant: (atMs) => void Object.assign(marked, mark(disks.writes, nameAt(atMs), request.since)),
      });
      try {
        const earlier = marked.changed
          ? undefined
          : await sinceEarlierHost(deps, { domain, since: request.since }, async () => ({
              written: attachment.written(),
              untrusted: attachment.untrusted(),
            }));
        signal.throwIfAborted();
        signal.addEventListener("abort", () => void request.onEnd(messageOf(signal.reason)), { once: true });
        taken.resolve({
          ...contentsOf(snapshot, domain, checker),
          ...marked,
          ...earlier,
          isFrozen: snapshot.isFrozen,
          ...(snapshot.notFrozen !== undefined && { notFrozen: snapshot.notFrozen }),
          refuseChanged: disks.refuseChanged,
          close,
        });
        await closing.promise;
      } finally {
        await snapshot.end();
      }
    });
    return held.finally(() => checker?.close());
  });
  const returned: Promise<void> = lent.catch(taken.reject);
  return taken.promise;
}

/**
 * Opens the files of a stopped VM. Reads fail once the VM or another program has written to them. The caller holds the VM's
 * lock, and has closed the disks that its guest has left.
 */
export async function snapshotStopped(
  deps: OwnSnapshotDeps,
  domain: DomainRecord,
  { since }: Pick<SnapshotRequest, "since"> = {},
): Promise<DiskSnapshot> {
  const { vbds } = deps.domains;
  let earlier: Pick<Marked, "changed"> | undefined;
  const disks = await stoppedDisks(deps.domains, domain, {
    checksEachRead: true,
    writes: async () => {
      earlier = await sinceEarlierHost(deps, { domain, since }, () => deps.domains.writesNow(domain));
      return deps.writesAtRest?.(domain);
    },
  });
  const checker = checkerOf(deps, disks, { domain });
  const close = async (): Promise<void> => void (await Promise.all([checker?.close(), disks.close()]));
  try {
    // Judge the files only now, so that each write either voids the marks or fails the reads.
    const closed = await vbds.closedWrites.atRest(domain, await vbds.vbdsOf(domain));
    const writes = WriteTracking.of(closed, () =>
      domain.vbds.map(({ sizeBytes }) => blockCountOf(sizeBytes)),
    );
    const snapshot = await takeSnapshot(deps, disks, { domain, checker });
    const marked = mark(writes, nameAt(snapshot.atMs), since);
    return { ...contentsOf(snapshot, domain, checker), ...earlier, ...marked, close };
  } catch (error) {
    await close();
    throw error;
  }
}

/** Returns the writes since a backup that another host has made before the VM came here, if they are known. */
async function sinceEarlierHost(
  { earlierBackups }: OwnSnapshotDeps,
  { domain, since }: { domain: DomainRecord; since: string | undefined },
  writes: () => Promise<Pick<Writes, "written" | "untrusted">>,
): Promise<Pick<Marked, "changed"> | undefined> {
  if (since === undefined || !(await earlierBackups?.hasBackup(domain, since))) return undefined;
  const changed = await earlierBackups!.sinceBackup(domain, since, await writes());
  return changed && { changed };
}

/** Tracks the writes from this snapshot on. Returns those since the backup called `since`, if they are known. */
function mark(writes: WriteTracking, name: string, since: string | undefined): Marked {
  const { marks } = writes;
  const wasFull = marks.size >= MARKS_MAX;
  marks.set(name, writes.track());
  const base = since === undefined ? undefined : marks.get(since);
  const changed = base?.peek();
  for (const [old, tracker] of [...marks].slice(0, -MARKS_MAX)) {
    tracker.stop();
    marks.delete(old);
  }
  if (since === undefined || changed !== undefined) return { name, ...(changed && { changed }) };
  if (!NAME.test(since)) return { name, whyWhole: "that backup was made from a replica" };
  const isTooOld = base === undefined && wasFull;
  return { name, whyWhole: isTooOld ? `only the last ${MARKS_MAX} backups are tracked` : writes.lostBecause };
}

function contentsOf(
  { atMs, stores }: Snapshot,
  domain: DomainRecord,
  checker: ReadChecker | undefined,
): Pick<DiskSnapshot, "atMs" | "domain" | "vbds" | "unmended"> {
  const vbds = domain.vbds.map(({ name }, vbd) => ({ name, store: stores[vbd]! }));
  return { atMs, domain, vbds, ...(checker && { unmended: (vbd) => checker.unmended(vbd) }) };
}

const NAME = /^\d{8}T\d{6}-/;

/** The name has a random part, so that `since` can never match a different snapshot of the same second. */
function nameAt(atMs: number): string {
  const time = new Date(atMs).toISOString().slice(0, 19).replaceAll(/[-:]/g, "");
  return `${time}-${randomBytes(3).toString("hex")}`;
}
