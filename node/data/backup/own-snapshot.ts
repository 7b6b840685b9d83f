/** Gives a backup a snapshot of one of this host's own VMs, as of now. */

import { randomBytes } from "node:crypto";
import { messageOf } from "../../../protocol/errors.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { type Disks, runningDisks, type StoppedDeps, stoppedDisks } from "../snapshot/disks.ts";
import { type Snapshot, type SnapshotDeps, takeSnapshot } from "../snapshot/take.ts";
import type { WriteTracker } from "../snapshot/write-tracking.ts";
import { MARKS_MAX } from "./backup-marks.ts";
import type { DiskSnapshot, SnapshotRequest } from "./disk-snapshot.ts";

export type OwnSnapshotDeps = SnapshotDeps & { domains: StoppedDeps & Pick<HostDomains, "jobs"> };

/** Per running VM: the writes since each of its last `MARKS_MAX` backups, by the backup's name, the oldest first. */
const marks = new WeakMap<Disks, Map<string, WriteTracker>>();

/** Takes a snapshot of the running VM. Its recovery points and other backups go on meanwhile. */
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
    return disks.hold(async () => {
      const marked: Pick<DiskSnapshot, "name" | "changed"> = { name: "" };
      const snapshot = await takeSnapshot(deps, disks, {
        domain,
        atInstant: (atMs) => void Object.assign(marked, mark(disks, nameAt(atMs), request.since)),
      });
      try {
        signal.throwIfAborted();
        signal.addEventListener("abort", () => void request.onEnd(messageOf(signal.reason)), { once: true });
        taken.resolve({
          ...contentsOf(snapshot, domain),
          ...marked,
          refuseChanged: disks.refuseChanged,
          close,
        });
        await closing.promise;
      } finally {
        await snapshot.end();
      }
    });
  });
  const returned: Promise<void> = lent.catch(taken.reject);
  return taken.promise;
}

/** Opens the files of a stopped VM. Reads fail once the VM or another program has written to them. */
export async function snapshotStopped(deps: OwnSnapshotDeps, domain: DomainRecord): Promise<DiskSnapshot> {
  const disks = await stoppedDisks(deps.domains, domain, { checksEachRead: true });
  const snapshot = await takeSnapshot(deps, disks, { domain });
  return { ...contentsOf(snapshot, domain), name: nameAt(snapshot.atMs), close: () => disks.close() };
}

/** Tracks the writes from this snapshot on. Returns those since the backup called `since`, if they are known. */
function mark(disks: Disks, name: string, since: string | undefined): Pick<DiskSnapshot, "name" | "changed"> {
  const known = marks.get(disks) ?? new Map<string, WriteTracker>();
  marks.set(disks, known);
  known.set(name, disks.writes.track());
  const changed = since === undefined ? undefined : known.get(since)?.peek();
  for (const [old, writes] of [...known].slice(0, -MARKS_MAX)) {
    writes.stop();
    known.delete(old);
  }
  return { name, ...(changed && { changed }) };
}

function contentsOf(
  { atMs, stores }: Snapshot,
  domain: DomainRecord,
): Pick<DiskSnapshot, "atMs" | "domain" | "vbds"> {
  return { atMs, domain, vbds: domain.vbds.map(({ name }, vbd) => ({ name, store: stores[vbd]! })) };
}

/** The name has a random part, so that `since` can never match a different snapshot of the same second. */
function nameAt(atMs: number): string {
  const time = new Date(atMs).toISOString().slice(0, 19).replaceAll(/[-:]/g, "");
  return `${time}-${randomBytes(3).toString("hex")}`;
}
