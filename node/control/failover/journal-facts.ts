/** Reads from this host's journal what the failover state machine needs to know about a VM. */

import type { Facts } from "../../../protocol/failover/state.ts";
import { COPIES_MAX } from "../../../storage/metadata/guard-repository.ts";
import { peersOf } from "../../../storage/metadata/journal-queries.ts";
import type { DomainRecord, ReplicationRecord } from "../../../storage/metadata/records.ts";
import type { FailoverDeps } from "./failover-deps.ts";

export type JournalFacts = Pick<Facts, "journal" | "isStopped" | "copies"> & {
  record: DomainRecord | undefined;
  /** The destination of the VM's unfinished migration from this host. */
  leavingFor: string | undefined;
  /**
   * For each host that keeps a copy of the VM: the generation of the last complete recovery point that it has received.
   */
  pointsOf: ReadonlyMap<string, number | undefined>;
  /** By host: why no failover may use its replica. */
  staleOn: ReadonlyMap<string, string>;
};

/**
 * A host whose replica is more than this many recovery points behind the newest replica comes last in the takeover
 * order.
 */
const MISSED_MAX = 3;
/**
 * Replication intervals up to this length count as equally short. Among them, a host that keeps no older recovery
 * points is preferred.
 */
const SHORT_INTERVAL_MS = 60_000;

export async function readFacts(
  { metadata, self, labels, stale }: FailoverDeps,
  domain: string,
): Promise<JournalFacts> {
  // Read the migrations first: if one ends between the two reads, the VM's record already shows its result.
  const { leavingFor, sources } = await peersOf(metadata, domain);
  const record = await metadata.domains.get(domain);
  const replications = record?.owner === self ? await metadata.replications.list(domain) : [];
  const { schedules = [] } = (replications.length > 1 ? await metadata.terms.get(domain) : undefined) ?? {};
  const archives = schedules.filter(({ keep = 1 }) => keep > 1).map(({ host }) => host);
  const drawbackOf = (host: string): number =>
    replications.length > 1 ? labels.drawbackOf(domain, host) : 0;
  // The source of an unfinished migration to this host counts as a copy: it has the newest complete disks.
  const staleOn = new Map<string, string>();
  for (const { host, everyMs } of replications) {
    const why = everyMs === undefined ? undefined : await stale.whyStale({ domain, host, owner: self });
    if (why !== undefined) staleOn.set(host, why);
  }
  const usable = replications.filter(({ host }) => !staleOn.has(host));
  const copies = [...new Set([...sources, ...bestFirst(usable, archives, drawbackOf)])].filter(
    (host) => host !== self,
  );
  return {
    record,
    leavingFor,
    staleOn,
    copies: copies.slice(0, COPIES_MAX),
    isStopped: record?.state === "stopped",
    pointsOf: new Map(replications.map(({ host, point }) => [host, point?.generation])),
    journal: record && { owner: record.owner, generation: record.generation },
  };
}

/**
 * Sorts the hosts with a replica into takeover order: the shortest replication interval first. Hosts in `archives` keep
 * older recovery points, which a takeover may destroy, so they come after others that would lose about as few writes.
 * Hosts with a drawback, such as maintenance, come after those too.
 * The order ignores which host has the newest point, because every change of the order costs a synced write on all
 * voters. `OwnCopies` compares the points when the owner is lost.
 */
export function bestFirst(
  replications: readonly ReplicationRecord[],
  archives: readonly string[],
  drawbackOf: (host: string) => number = () => 0,
): string[] {
  const newestMs = Math.max(0, ...replications.map(({ point }) => point?.atMs ?? 0));
  const ranked = replications.flatMap(({ host, everyMs, point }) => {
    if (everyMs === undefined) return [];
    return [
      {
        host,
        everyMs,
        lossMs: Math.max(everyMs, SHORT_INTERVAL_MS),
        drawback: drawbackOf(host),
        keeps: Number(archives.includes(host)),
        late: newestMs - (point?.atMs ?? 0) > MISSED_MAX * everyMs ? 1 : 0,
      },
    ];
  });
  return ranked
    .toSorted(
      (a, b) =>
        a.late - b.late ||
        a.lossMs - b.lossMs ||
        a.drawback - b.drawback ||
        a.keeps - b.keeps ||
        a.everyMs - b.everyMs,
    )
    .map(({ host }) => host);
}
