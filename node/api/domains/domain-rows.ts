/** Lists the VMs that this host has or has heard of, in the form that the control API returns. */

import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { DomainRow, DomainRowState, MigrationSummary, ReplicaSummary } from "../../contract/api.ts";
import type { DomainView } from "../../control/placement/host-placements.ts";
import type { DomainReport } from "../../ipc/data-side.ts";
import { revocationOf } from "../cluster/member-rows.ts";
import {
  conflictOf,
  lastStateOf,
  placedAgeSeconds,
  placedReplicas,
  placedState,
} from "../cluster/placed-rows.ts";
import type { ApiDeps } from "../deps.ts";
import { withRestart } from "../failover/failover-rows.ts";
import { domainLabelFields } from "../label-rows.ts";
import { hostNameOf } from "../names.ts";
import { replicationRows } from "../replication/replication-rows.ts";
import { reportsOf, type SeenDomain } from "./domain-reports.ts";
import { olderRow } from "./older-rows.ts";

export async function domainRows(deps: ApiDeps): Promise<DomainRow[]> {
  const { metadata, placements } = deps;
  const known = await metadata.domains.list();
  const rows = (await reportsOf(deps, known)).map((seen) => domainRow(deps, seen));
  const ids = new Set(known.map(({ id }) => id));
  for (const view of placements.views()) {
    const { domain, host } = view.claim;
    if (!ids.has(domain))
      rows.push(host === deps.self ? await placedRow(deps, view) : publishedRow(deps, view));
  }
  return rows;
}

/** Makes the row of a VM of which this host has no record, from what the VM's host publishes. */
export async function placedRow(deps: ApiDeps, view: DomainView): Promise<DomainRow> {
  const { domain: id, host } = view.claim;
  return {
    ...publishedRow(deps, view),
    ...(host === deps.self && (await olderRow(deps, { id, generation: 0 }))),
  };
}

/** This runs for every VM of the cluster. The optional fields come last, because fields after a spread are slow. */
function publishedRow(deps: ApiDeps, view: DomainView): DomainRow {
  const { claim } = view;
  const migration = askedMigration(deps, claim.domain);
  return withRestart(deps, {
    id: claim.domain,
    name: claim.name,
    state: placedState(deps, claim),
    host: claim.host,
    hostName: claim.host === deps.self ? deps.hostName : claim.hostName,
    generation: claim.generation,
    memoryBytes: claim.memoryBytes,
    vbds: claim.vbds,
    replicas: placedReplicas(deps, claim),
    seenBy: claim.hostName,
    ageSeconds: placedAgeSeconds(deps, claim),
    ...lastStateOf(deps, claim),
    ...domainLabelFields(deps, claim.domain, claim.host),
    ...(migration !== undefined && { migration }),
    ...conflictOf(deps, view),
  });
}

/**
 * Returns the progress of the VM's migration between two other hosts, if this host has asked for that migration;
 * undefined otherwise.
 */
function askedMigration(deps: ApiDeps, domain: string): MigrationSummary | undefined {
  const booked = bookedMigration(deps, domain);
  return booked?.fromName === deps.hostName ? undefined : booked;
}

/**
 * Returns the VM's migration from this host. While the data process does not answer, returns what it reported last,
 * because `drain` and scripts read a row without a migration as "the migration has ended".
 */
function ownMigration(deps: ApiDeps, domain: string, seen?: DomainReport): MigrationSummary | undefined {
  if (seen !== undefined && !seen.restarting && !seen.waitsForDisk) return seen.outgoing;
  const booked = bookedMigration(deps, domain);
  return booked?.fromName === deps.hostName ? booked : undefined;
}

function bookedMigration({ migrations, hostName }: ApiDeps, domain: string): MigrationSummary | undefined {
  const booked = migrations.newest(domain);
  if (booked?.progress === undefined || booked.endedAt !== undefined) return undefined;
  if (booked.state !== "running" && booked.fromName !== hostName) return undefined;
  const { id, fromName, toName, progress } = booked;
  return { ...progress, migration: id, fromName, toName };
}

export function withRevocation<Row extends DomainRow>(deps: ApiDeps, row: Row): Row {
  const revoked = revocationOf(deps, row.host);
  return revoked === undefined ? row : { ...row, revoked };
}

/**
 * Makes the row of a VM of which this host has a record. That may be a VM which was handed over to another host: a
 * frozen guest and an unfinished migration may be left here.
 */
export function domainRow(deps: ApiDeps, { record, look: seen, copies, older }: SeenDomain): DomainRow {
  const { self, hostName } = deps;
  const isMine = record.owner === self;
  const view = deps.placements.view(record.id);
  const placement = isMine ? undefined : view?.claim;
  const isPlaced = placement !== undefined && placement.generation >= record.generation;
  const host = isPlaced ? placement.host : record.owner;
  // This host's record describes the VM as it was when it left, or at its last recovery point.
  const { name, memoryBytes, vbds } = isPlaced ? placement : record;
  const outgoing = ownMigration(deps, record.id, seen);
  const migration = outgoing ?? (isMine ? undefined : askedMigration(deps, record.id));
  return withRestart(deps, {
    id: record.id,
    name,
    state: isMine
      ? ownState(record, seen)
      : awayState(outgoing, isPlaced ? placedState(deps, placement) : record.state),
    host,
    hostName: hostNameOf(deps, host),
    generation: isPlaced ? placement.generation : record.generation,
    ...(isPlaced && lastStateOf(deps, placement)),
    memoryBytes,
    vbds,
    ...domainLabelFields(deps, record.id, host),
    // Only the VM's host knows how many writes each replica (copy on another host) lacks. If the VM is on another host,
    // use the record that this other host has published.
    replicas: isPlaced
      ? withOwnPoint(placedReplicas(deps, placement), copies, self)
      : copies.map(({ summary }) => summary),
    ...(isMine && seen?.protection && { protection: replicationRows(deps, seen.protection) }),
    ...(migration !== undefined && { migration }),
    ...(seen?.restarting && { restarting: true }),
    ...(seen?.waitsForDisk && { waitsForDisk: true }),
    ...(isMine && seen?.replacedDisk && { replacedDisk: seen.replacedDisk }),
    ...(seen?.foreignPaths && { foreignPaths: seen.foreignPaths }),
    ...(seen?.hangingDisks && { hangingDisks: seen.hangingDisks }),
    ...(seen?.fullDisks && { fullDisks: seen.fullDisks }),
    ...(isMine && seen?.untrusted !== undefined && { untrusted: seen.untrusted }),
    ...older,
    ...(isMine && seen?.saveWarnings && { saveWarnings: seen.saveWarnings }),
    ...(view === undefined ? {} : conflictOf(deps, view)),
    seenBy: isPlaced ? placement.hostName : hostName,
    ageSeconds: isPlaced ? placedAgeSeconds(deps, placement) : 0,
  });
}

/** Updates this host's entry in the published replica list with the recovery point stored here. */
function withOwnPoint(
  published: readonly ReplicaSummary[],
  copies: SeenDomain["copies"],
  self: string,
): readonly ReplicaSummary[] {
  const own = copies.find(({ host, isPoint }) => host === self && isPoint)?.summary;
  return own === undefined
    ? published
    : [own, ...published.filter(({ hostName }) => hostName !== own.hostName)];
}

function ownState(record: DomainRecord, seen: DomainReport | undefined): DomainRowState {
  if (seen === undefined) return "unknown";
  if (seen.hypervisorState === "shutoff" && record.state === "crashed") return "crashed";
  return stateOfText(seen.hypervisorState);
}

function awayState(outgoing: MigrationSummary | undefined, placed: string): DomainRowState {
  // The VM was handed over to another host, which has not confirmed yet that it runs there.
  if (outgoing?.phase === "handing-over") return "undecided";
  return stateOfText(placed);
}

function stateOfText(text: string): DomainRowState {
  switch (text) {
    case "running":
    case "suspended":
    case "incoming":
    case "shutoff":
    case "crashed":
    case "gone":
      return text;
    case "stopped":
      return "shutoff";
    case "prepared":
      return "undecided";
    default:
      return "unknown";
  }
}

export async function rowOf(deps: ApiDeps, record: DomainRecord): Promise<DomainRow> {
  const [seen] = await reportsOf(deps, [record]);
  return domainRow(deps, seen!);
}
