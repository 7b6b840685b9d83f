/** The control API's methods for the present state of the cluster, and for events and metrics. */

import { statfs } from "node:fs/promises";
import { hostPaths } from "../../config/host-paths.ts";
import type { Api, ApiHandlers, DomainRow, Happening, Migration, Status } from "../../contract/api.ts";
import { listedMembers, memberRows } from "../cluster/member-rows.ts";
import { domainRows } from "../domains/domain-rows.ts";
import { placedState } from "../domains/placed-rows.ts";
import { FailoverNotices } from "../failover/failover-notices.ts";
import { failoverText } from "../failover/failovers.ts";
import { Metrics } from "../metrics/metrics.ts";
import { AskedMigrations } from "../migrations/asked-migrations.ts";
import { lastMigrations, latelyMoving, migrationRows } from "../migrations/migration-rows.ts";
import { rowCalled } from "../names.ts";
import type { ApiParts } from "../parts.ts";
import { laterStates } from "../replication/later-states.ts";
import type { TriedCopies } from "../trials/tried-copies.ts";
import { Acknowledgements } from "./acknowledgements.ts";
import type { ClockFacts } from "./clock-wants.ts";
import { failureText, statusOf } from "./status.ts";

type Methods =
  "status" | "put-away" | "acknowledge" | "acknowledged" | "events" | "migrations" | "rates" | "metrics";

type Notices = { acknowledgements: Acknowledgements; failovers: FailoverNotices };

export function statusHandlers(parts: ApiParts, tried: TriedCopies): Pick<ApiHandlers, Methods> {
  const since = new StateClock(parts);
  const acknowledgements = new Acknowledgements(hostPaths(parts.dataDir).acknowledged, parts.log);
  const notices: Notices = { acknowledgements, failovers: new FailoverNotices(parts, acknowledgements) };
  const metrics = new Metrics(parts, { tried, failovers: notices.failovers });
  const asked = new AskedMigrations(parts);
  return {
    status: () => status(parts, { since, tried, notices }),
    "put-away": (params) => putAway(parts, params),
    acknowledge: ({ domain }) => acknowledge(parts, notices, domain),
    acknowledged: async () =>
      [...(await acknowledgements.all())].flatMap(([domain, { failover }]) =>
        failover === undefined ? [] : [{ domain, generation: failover }],
      ),
    events: (params) => events(parts, params),
    migrations: async ({ migration, lately }, { caller }) => {
      if (lately) return latelyMoving(parts);
      // Ask other hosts for missing results only for a local caller: another host's question is never passed on.
      if (caller.kind !== "host") await asked.settle();
      const rows = await migrationRows(parts);
      return migration === undefined ? rows : rows.filter(({ id }) => id === migration);
    },
    rates: ({ migration }) => parts.migrations.rates.of(migration),
    metrics: () => metrics.families(),
  };
}

async function status(
  parts: ApiParts,
  { since, tried, notices }: { since: StateClock; tried: TriedCopies; notices: Notices },
): Promise<Status> {
  const [domains, members] = [await domainRows(parts), listedMembers(parts, await memberRows(parts))];
  const { bavail, blocks, bsize } = await statfs(parts.dataDir);
  return statusOf({
    hostName: parts.hostName,
    now: new Date(),
    members,
    domains,
    migrations: await unacknowledgedMigrations(parts, notices, domains),
    failovers: await notices.failovers.open(),
    stateSeconds: since.of(domains),
    isPutAway: (domain) => parts.putAway.has(domain),
    http: { url: parts.httpUrl(), takenAddress: parts.httpTaken() },
    disk: { freeBytes: bavail * bsize, sizeBytes: blocks * bsize },
    doubts: await parts.doubts(),
    clock: clockFacts(parts),
    later: await laterStates(parts),
    tried: await tried.all(),
    self: parts.self,
    narrowPaths: parts.narrowPaths(),
  });
}

/** Returns the last migration of each of this host's domains, unless it has failed and is acknowledged. */
async function unacknowledgedMigrations(
  parts: ApiParts,
  { acknowledgements }: Notices,
  domains: readonly DomainRow[],
): Promise<Migration[]> {
  const own = domains.filter(({ host }) => host === parts.self);
  const [migrations, acknowledged] = [await lastMigrations(parts, own), await acknowledgements.all()];
  return migrations.filter(({ id, domain }) => acknowledged.get(domain)?.migration !== id);
}

async function acknowledge(
  parts: ApiParts,
  notices: Notices,
  query: string,
): Promise<Api["acknowledge"]["result"]> {
  const row = rowCalled(await domainRows(parts), query, parts.self);
  const { id, name } = row;
  const failover = (await notices.failovers.open()).find(({ domain }) => domain === id);
  const failed = (await unacknowledgedMigrations(parts, notices, [row])).find(
    ({ state }) => state === "failed",
  );
  const acknowledged = [
    ...(failover === undefined ? [] : [failoverText(name, failover, new Date())]),
    ...(failed === undefined ? [] : [failureText(failed)]),
  ];
  const what = {
    ...(failover && { failover: failover.generation }),
    ...(failed && { migration: failed.id }),
  };
  if (acknowledged.length > 0) await notices.acknowledgements.add(id, what);
  return { domain: id, name, acknowledged };
}

function clockFacts({ clock, peers }: ApiParts): ClockFacts {
  const ahead = clock.ahead().map(({ host, aheadMs }) => ({
    host,
    hostName: peers.nameOf(host),
    seconds: aheadMs / 1000,
  }));
  return { isSet: clock.isSet, ahead };
}

async function putAway(
  parts: ApiParts,
  { domain: query, back = false }: Api["put-away"]["params"],
): Promise<Api["put-away"]["result"]> {
  const found = rowCalled(await domainRows(parts), query, parts.self);
  await parts.putAway.set(found.id, !back);
  return { domain: found.id, name: found.name, isPutAway: !back };
}

function events({ happenings }: ApiParts, params: Api["events"]["params"]): readonly Happening[] {
  const { host, domain, since, wrong, before = Infinity, limit = 100 } = params;
  const sinceMs = since === undefined ? 0 : Date.parse(since);
  const fits = (event: Happening): boolean =>
    event.number < before &&
    (host === undefined || event.host === host || event.from === host) &&
    (domain === undefined || event.domain === domain || event.domainId === domain) &&
    (wrong !== true || event.isWrong) &&
    Date.parse(event.at) >= sinceMs;
  return happenings.newest().filter(fits).slice(0, limit);
}

/**
 * Remembers how long domains have been in a state that may need attention: suspended, or without a certain owner
 * after an interrupted migration.
 */
class StateClock {
  readonly #parts: Pick<ApiParts, "placements" | "membership">;
  #since = new Map<string, { state: string; atMs: number }>();

  constructor(parts: Pick<ApiParts, "placements" | "membership">) {
    this.#parts = parts;
  }

  /** Compares the domains with those of the last call. Returns how long each of them has been in its state. */
  of(domains: readonly DomainRow[]): (domain: string) => number {
    const now = Date.now();
    const since = new Map<string, { state: string; atMs: number }>();
    for (const { id, state } of domains) {
      if (state !== "suspended" && state !== "undecided") continue;
      const before = this.#since.get(id);
      since.set(id, before?.state === state ? before : { state, atMs: this.#publishedAt(id, state) ?? now });
    }
    this.#since = since;
    return (domain) => (now - (since.get(domain)?.atMs ?? now)) / 1000;
  }

  /** Returns when the domain's host published this state; undefined if the last published state is another one. */
  #publishedAt(domain: string, state: string): number | undefined {
    const claim = this.#parts.placements.view(domain)?.claim;
    if (claim === undefined || placedState(this.#parts, claim) !== state) return undefined;
    return Math.min(claim.timeMs, Date.now());
  }
}
