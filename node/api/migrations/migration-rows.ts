/**
 * Lists migrations in the form that the control API returns: those of this host's VMs, and those that this host has
 * asked other hosts for. The older ones come from the database.
 */

import type { FailureRecord, HistoryRecord } from "../../../storage/metadata/records.ts";
import type { HopReport, Migration } from "../../contract/api.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import type { BookedMigration } from "./migration-book.ts";

/** If a migration has reported nothing for this long, this host checks whether it has ended. */
const SILENT_MS = 10_000;
const LATELY_MS = 60_000;

/** Returns all migrations, the newest first. */
export async function migrationRows(deps: ApiDeps): Promise<Migration[]> {
  const { metadata, migrations, placements } = deps;
  const records = await metadata.domains.list();
  const names = new Map(records.map(({ id, name }) => [id, name]));
  const past = (await metadata.history.list()).filter(({ domain }) => names.has(domain));
  settle(deps, past);
  const nameOf = (domain: string): string | undefined =>
    names.get(domain) ?? placements.view(domain)?.claim.name;
  const booked = migrations.all().map((entry) => named(entry, nameOf(entry.domain)));
  const known = new Set(booked.map(({ id }) => id));
  const failed = (await metadata.failures.list()).filter(({ domain }) => names.has(domain));
  const older = past
    .filter(({ migration, outcome }) => outcome === "completed" && !known.has(migration))
    .map((record) => recorded(deps, record, names.get(record.domain)));
  const failedBefore = failed
    .filter(({ migration }) => !known.has(migration))
    .map((record) => failure(deps, record, names.get(record.domain)));
  return [...booked, ...older, ...failedBefore].sort((a, b) => order(b).localeCompare(order(a)));
}

/** Returns the migrations from this host that run, or have ended within the last minute. Reads no records. */
export function latelyMoving({ migrations, placements, hostName }: ApiDeps): Migration[] {
  return migrations
    .all()
    .filter(({ fromName, endedAt, changedAtMs }) => {
      return fromName === hostName && (endedAt === undefined || Date.now() - changedAtMs < LATELY_MS);
    })
    .map((entry) => named(entry, placements.view(entry.domain)?.claim.name));
}

/** Returns the newest migration of each of this host's VMs, if it began or ended since the daemon's start. */
export function newestMigrations(
  { migrations }: Pick<ApiDeps, "migrations">,
  domains: readonly { id: string; name: string }[],
): Migration[] {
  return domains.flatMap(({ id, name }) => {
    const entry = migrations.newest(id);
    return entry === undefined ? [] : [named(entry, name)];
  });
}

/**
 * Returns the last migration of each of this host's VMs. If a VM has not migrated since the daemon's start, returns its
 * last failed migration from before, unless the VM has moved to another host since.
 */
export async function lastMigrations(
  deps: ApiDeps,
  domains: readonly { id: string; name: string; generation: number }[],
): Promise<Migration[]> {
  const booked = newestMigrations(deps, domains);
  const known = new Set(booked.map(({ domain }) => domain));
  // The newest failure of a VM comes first.
  const failed = Map.groupBy(await deps.metadata.failures.list(), ({ domain }) => domain);
  const failures = domains.flatMap(({ id, name, generation }) => {
    const newest = known.has(id) ? undefined : failed.get(id)?.[0];
    return newest?.generation === generation ? [failure(deps, newest, name)] : [];
  });
  return [...booked, ...failures];
}

/**
 * Marks migrations as completed if the history says so. This covers migrations with no waiting client: those resumed
 * after a daemon restart, and those whose outcome was undecided.
 */
function settle({ migrations }: ApiDeps, past: readonly HistoryRecord[]): void {
  const open = new Set(
    migrations
      .all()
      .filter(({ endedAt, changedAtMs }) => endedAt === undefined && Date.now() - changedAtMs > SILENT_MS)
      .map(({ id }) => id),
  );
  if (open.size === 0) return;
  for (const { migration, outcome, figures } of past) {
    if (outcome === "completed" && open.has(migration))
      migrations.completed(JSON.parse(figures) as HopReport);
  }
}

function named({ changedAtMs: _, ...entry }: BookedMigration, name: string | undefined): Migration {
  return { ...entry, name: name ?? entry.domain };
}

function recorded(deps: ApiDeps, record: HistoryRecord, name: string | undefined): Migration {
  return {
    id: record.migration,
    domain: record.domain,
    name: name ?? record.domain,
    fromName: hostNameOf(deps, record.from),
    toName: hostNameOf(deps, record.to),
    state: "completed",
    domainIs: "at-destination",
    startedAt: new Date(record.startedAt).toISOString(),
    endedAt: new Date(record.endedAt).toISOString(),
    report: JSON.parse(record.figures) as HopReport,
  };
}

function failure(deps: ApiDeps, record: FailureRecord, name: string | undefined): Migration {
  const { migration, domain, to, endedAt, code, message, remedy } = record;
  return {
    id: migration,
    domain,
    name: name ?? domain,
    fromName: deps.hostName,
    toName: hostNameOf(deps, to),
    state: code === "MIGRATION_CANCELLED" ? "cancelled" : "failed",
    domainIs: "at-source",
    endedAt: new Date(endedAt).toISOString(),
    problem: { code, message, ...(remedy !== undefined && { remedy }) },
  };
}

function order({ endedAt, startedAt, id }: Migration): string {
  return `${startedAt ?? endedAt ?? ""} ${id}`;
}
