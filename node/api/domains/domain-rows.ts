/** Lists the domains that this host has or has heard of, in the form that the control API returns. */

import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { DomainRow, DomainRowState, MigrationSummary, ReplicaSummary } from "../../contract/api.ts";
import type { DomainView } from "../../control/placement/host-placements.ts";
import type { DomainLook } from "../../ipc/data-side.ts";
import { revocationOf } from "../cluster/member-rows.ts";
import { withRestart } from "../failover/restart-rows.ts";
import { hostNameOf } from "../names.ts";
import type { ApiParts } from "../parts.ts";
import { protections } from "../replication/protection-rows.ts";
import { looksOf, type SeenDomain } from "./domain-looks.ts";
import { olderRow } from "./older-rows.ts";
import { conflictOf, lastStateOf, placedAgeSeconds, placedReplicas, placedState } from "./placed-rows.ts";

export async function domainRows(parts: ApiParts): Promise<DomainRow[]> {
  const { metadata, placements } = parts;
  const known = await metadata.domains.list();
  const rows = (await looksOf(parts, known)).map((seen) => domainRow(parts, seen));
  const ids = new Set(known.map(({ id }) => id));
  for (const view of placements.views()) {
    if (!ids.has(view.claim.domain)) rows.push(await placedRow(parts, view));
  }
  return rows;
}

/** Makes the row of a domain of which this host has no record, from what the domain's host publishes. */
export async function placedRow(parts: ApiParts, view: DomainView): Promise<DomainRow> {
  const { claim } = view;
  const migration = askedMigration(parts, claim.domain);
  return withRestart(parts, {
    id: claim.domain,
    name: claim.name,
    state: placedState(parts, claim),
    ...lastStateOf(parts, claim),
    host: claim.host,
    hostName: claim.host === parts.self ? parts.hostName : claim.hostName,
    generation: claim.generation,
    memoryBytes: claim.memoryBytes,
    vbds: claim.vbds,
    replicas: placedReplicas(parts, claim),
    ...(migration !== undefined && { migration }),
    ...conflictOf(parts, view),
    ...(claim.host === parts.self && (await olderRow(parts, { id: claim.domain, generation: 0 }))),
    seenBy: claim.hostName,
    ageSeconds: placedAgeSeconds(parts, claim),
  });
}

/**
 * Returns the progress of the domain's migration between two other hosts, if this host has asked for that migration;
 * undefined otherwise.
 */
function askedMigration(parts: ApiParts, domain: string): MigrationSummary | undefined {
  const booked = bookedMigration(parts, domain);
  return booked?.fromName === parts.hostName ? undefined : booked;
}

/**
 * Returns the domain's migration from this host. While the data process does not answer, returns what it reported last:
 * `drain` and scripts take a row without a migration for one whose migration has ended.
 */
function ownMigration(parts: ApiParts, domain: string, seen?: DomainLook): MigrationSummary | undefined {
  if (seen !== undefined && !seen.restarting && !seen.waitsForDisk) return seen.outgoing;
  const booked = bookedMigration(parts, domain);
  return booked?.fromName === parts.hostName ? booked : undefined;
}

function bookedMigration({ migrations, hostName }: ApiParts, domain: string): MigrationSummary | undefined {
  const booked = migrations.newest(domain);
  if (booked?.progress === undefined || booked.endedAt !== undefined) return undefined;
  if (booked.state !== "running" && booked.fromName !== hostName) return undefined;
  const { id, fromName, toName, progress } = booked;
  return { ...progress, migration: id, fromName, toName };
}

export function withRevocation<Row extends DomainRow>(parts: ApiParts, row: Row): Row {
  const revoked = revocationOf(parts, row.host);
  return revoked === undefined ? row : { ...row, revoked };
}

/**
 * Makes the row of a domain of which this host has a record. That may be a domain which was handed over to another host:
 * a frozen guest and an unfinished migration may be left here.
 */
export function domainRow(parts: ApiParts, { record, look: seen, copies, older }: SeenDomain): DomainRow {
  const { self, hostName } = parts;
  const isMine = record.owner === self;
  const view = parts.placements.view(record.id);
  const placement = isMine ? undefined : view?.claim;
  const isPlaced = placement !== undefined && placement.generation >= record.generation;
  const host = isPlaced ? placement.host : record.owner;
  // This host's record describes the domain as it was when it left, or at its last recovery point.
  const { name, memoryBytes, vbds } = isPlaced ? placement : record;
  const outgoing = ownMigration(parts, record.id, seen);
  const migration = outgoing ?? (isMine ? undefined : askedMigration(parts, record.id));
  return withRestart(parts, {
    id: record.id,
    name,
    state: isMine
      ? ownState(record, seen)
      : awayState(outgoing, isPlaced ? placedState(parts, placement) : record.state),
    host,
    hostName: hostNameOf(parts, host),
    generation: isPlaced ? placement.generation : record.generation,
    ...(isPlaced && lastStateOf(parts, placement)),
    memoryBytes,
    vbds,
    // Only the domain's host knows how many writes each replica (copy on another host) lacks. If the domain is on
    // another host, use the record that this other host has published.
    replicas: isPlaced
      ? withOwnPoint(placedReplicas(parts, placement), copies, self)
      : copies.map(({ summary }) => summary),
    ...(isMine && seen?.protection && { protection: protections(parts, seen.protection) }),
    ...(migration !== undefined && { migration }),
    ...(seen?.restarting && { restarting: true }),
    ...(seen?.waitsForDisk && { waitsForDisk: true }),
    ...(seen?.fullDisks && { fullDisks: seen.fullDisks }),
    ...(isMine && seen?.untrusted !== undefined && { untrusted: seen.untrusted }),
    ...older,
    ...(isMine && seen?.endsAtReboot && { endsAtReboot: seen.endsAtReboot }),
    ...(view === undefined ? {} : conflictOf(parts, view)),
    seenBy: isPlaced ? placement.hostName : hostName,
    ageSeconds: isPlaced ? placedAgeSeconds(parts, placement) : 0,
  });
}

/** Replaces what the VM's host has published about this host's replica by the recovery point that is here. */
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

function ownState(record: DomainRecord, seen: DomainLook | undefined): DomainRowState {
  if (seen === undefined) return "unknown";
  if (seen.hypervisorState === "shutoff" && record.state === "crashed") return "crashed";
  return stateOfText(seen.hypervisorState);
}

function awayState(outgoing: MigrationSummary | undefined, placed: string): DomainRowState {
  // The domain was handed over to another host, which has not confirmed yet that it runs there.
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
