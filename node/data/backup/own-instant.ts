/** Gives a backup a snapshot of one of this host's own VMs, as of now. */

import { randomBytes } from "node:crypto";
import { messageOf } from "../../../protocol/errors.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { Protections } from "../replication/protections.ts";
import { type Disks, type StoppedParts, stoppedDisks } from "../snapshot/disks.ts";
import { type Snapshot, type SnapshotParts, takeSnapshot } from "../snapshot/take.ts";
import type { WriteTracker } from "../snapshot/write-tracking.ts";
import { MARKS_MAX } from "./backup-marks.ts";
import type { Instant, InstantWish } from "./instant.ts";

export type OwnInstantParts = SnapshotParts & {
  domains: StoppedParts;
  protections: Pick<Protections, "lend">;
};

/** Per running VM: the writes since each of its last `MARKS_MAX` backups, by the backup's name, the oldest first. */
const marks = new WeakMap<Disks, Map<string, WriteTracker>>();

/** Takes a snapshot of the running VM. Its recovery points and other backups go on meanwhile. */
export function cutInstant(
  parts: OwnInstantParts,
  domain: DomainRecord,
  wish: InstantWish,
): Promise<Instant> {
  const taken = Promise.withResolvers<Instant>();
  const closing = Promise.withResolvers<void>();
  const close = (): Promise<void> => {
    closing.resolve();
    return returned;
  };
  const lent = parts.protections.lend(domain.id, ({ disks, signal }) =>
    disks.hold(async () => {
      const marked: Pick<Instant, "name" | "changed"> = { name: "" };
      const snapshot = await takeSnapshot(parts, disks, {
        domain,
        atInstant: (atMs) => void Object.assign(marked, mark(disks, nameAt(atMs), wish.since)),
      });
      try {
        signal.throwIfAborted();
        signal.addEventListener("abort", () => void wish.onEnd(messageOf(signal.reason)), { once: true });
        taken.resolve({ ...contentsOf(snapshot, domain), ...marked, close });
        await closing.promise;
      } finally {
        await snapshot.end();
      }
    }),
  );
  const returned: Promise<void> = lent.catch(taken.reject);
  return taken.promise;
}

/** Opens the files of a stopped VM. Reads fail once the VM or another program has written to them. */
export async function restingInstant(parts: OwnInstantParts, domain: DomainRecord): Promise<Instant> {
  const disks = await stoppedDisks(parts.domains, domain, { checksEachRead: true });
  const snapshot = await takeSnapshot(parts, disks, { domain });
  return { ...contentsOf(snapshot, domain), name: nameAt(snapshot.atMs), close: () => disks.close() };
}

/** Tracks the writes from this instant on. Returns those since the backup called `since`, if they are known. */
function mark(disks: Disks, name: string, since: string | undefined): Pick<Instant, "name" | "changed"> {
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
): Pick<Instant, "atMs" | "domain" | "vbds"> {
  return { atMs, domain, vbds: domain.vbds.map(({ name }, vbd) => ({ name, store: stores[vbd]! })) };
}

/** The name has a random part, so that `since` can never match a different instant of the same second. */
function nameAt(atMs: number): string {
  const time = new Date(atMs).toISOString().slice(0, 19).replaceAll(/[-:]/g, "");
  return `${time}-${randomBytes(3).toString("hex")}`;
}
