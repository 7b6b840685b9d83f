/** The control API's methods for the present state of the cluster, and for events and metrics. */

import { hostPaths } from "../../config/host-paths.ts";
import type { Api, ApiHandlers, DomainRow, Happening, Migration, Status } from "../../contract/api.ts";
import type { statusMethods } from "../../contract/methods/status.ts";
import type { Health, StatusProblemCode } from "../../contract/schemas/status.ts";
import { NodeError } from "../../errors/errors.ts";
import { Acknowledgements } from "../acknowledgements.ts";
import type { LastBackups } from "../backups/last-backups.ts";
import { type Inventories, ownInventory } from "../cluster/inventories.ts";
import { listedMembers, memberRows } from "../cluster/member-rows.ts";
import { placedState } from "../cluster/placed-rows.ts";
import type { ApiDeps } from "../deps.ts";
import { reportsOf } from "../domains/domain-reports.ts";
import { domainRow, domainRows } from "../domains/domain-rows.ts";
import { FailoverNotices } from "../failover/failover-notices.ts";
import { failoverText } from "../failover/failovers.ts";
import { restartsOf, withToldRestarts } from "../failover/told-restarts.ts";
import { brief, worstFirst } from "../health/check-problems.ts";
import { type ClusterHealth, partOfHealth } from "../health/cluster-health.ts";
import type { OwnChecks } from "../health/known-checks.ts";
import { runFacts, runRows } from "../maintain/run-rows.ts";
import { Metrics } from "../metrics/metrics.ts";
import { AskedMigrations } from "../migrations/asked-migrations.ts";
import { lastMigrations, latelyMoving, migrationRows } from "../migrations/migration-rows.ts";
import { rowCalled } from "../names.ts";
import { networkRows } from "../networks/network-rows.ts";
import { ownNetworkProblems } from "../networks/own-problems.ts";
import { notifyHandlers } from "../notify/host-notifier.ts";
import { laterStates } from "../replication/later-states.ts";
import { type TriedCopies, triedHere } from "../trials/tried-copies.ts";
import { relayQuotas } from "../ways/relay-quotas.ts";
import { clusterWeakWays, ownWeakWays, type WeakWaysOfHost } from "../ways/weak-ways.ts";
import type { ClockFacts } from "./clock-problems.ts";
import { isDataSilent } from "./silent-data-process.ts";
import { silentSources } from "./silent-sources.ts";
import { failureText, type StatusFacts, statusOf } from "./status.ts";

/** The problems that are left out of answers to other hosts. All other problems that name a VM are included. */
const UNTOLD: ReadonlySet<StatusProblemCode> = new Set([
  // Each host finds these in the placement records.
  "DOMAIN_CONFLICT",
  "DOMAIN_CRASHED",
  "HOST_SILENT",
  "COPY_MISSING",
  // Each host finds this in the label records.
  "RULE_BROKEN",
  // Finding this problem would need requests to further hosts.
  "COPY_NOT_TRIED",
]);

/** Maximum size of each list in bytes, so that the answer fits into one message. */
const LIST_BYTES_MAX = 300 << 10;
/** Texts are truncated to this length, because the receiving host drops rows that are too long. */
const TEXT_LENGTH_MAX = 1500;

type Methods = keyof typeof statusMethods | "migrations" | "rates";

type Notices = { acknowledgements: Acknowledgements; failovers: FailoverNotices };

type Sources = {
  since: StateClock;
  tried: TriedCopies;
  health: ClusterHealth;
  checks: OwnChecks;
  backups: LastBackups;
  inventories: Inventories;
  notices: Notices;
  weakWays(): Promise<WeakWaysOfHost[]>;
};

export function statusHandlers(
  deps: ApiDeps,
  { tried, health, checks, backups, inventories }: Omit<Sources, "since" | "notices" | "weakWays">,
): Pick<ApiHandlers, Methods> {
  const since = new StateClock(deps);
  const acknowledgements = new Acknowledgements(hostPaths(deps.dataDir).acknowledged, deps.log);
  const notices: Notices = { acknowledgements, failovers: new FailoverNotices(deps, acknowledgements) };
  const metrics = new Metrics(deps, { tried, health, failovers: notices.failovers });
  deps.eventLog.changes.onChange((host) => {
    // This also makes `health` ask the other hosts again.
    if (host !== undefined) tried.forget();
  });
  const asked = new AskedMigrations(deps);
  const sources: Sources = {
    since,
    tried,
    health,
    checks,
    backups,
    inventories,
    notices,
    weakWays: clusterWeakWays(deps),
  };
  return {
    ...notifyHandlers(deps),
    status: () => status(deps, sources),
    health: async ({ only }) => {
      const [here, copies] = await Promise.all([healthHere(deps, notices), checks.list()]);
      return partOfHealth({ ...here, checks: fitting(worstFirst(copies).map(brief)) }, only);
    },
    "weak-ways": () => ownWeakWays(deps),
    inventory: () => ownInventory(deps),
    "put-away": (params) => setSingleCopy(deps, inventories, params),
    acknowledge: ({ domain }) => acknowledge(deps, sources, domain),
    acknowledged: async () =>
      [...(await acknowledgements.all())].flatMap(([domain, { failover }]) =>
        failover === undefined ? [] : [{ domain, generation: failover }],
      ),
    failovers: () => notices.failovers.open(),
    restarts: async ({ owner }) => restartsOf(deps, owner),
    changes: async ({ after }) => ({ mark: await deps.eventLog.changes.next(after) }),
    events: (params) => events(deps, params),
    migrations: async ({ migration, lately }, { caller }) => {
      if (lately) return latelyMoving(deps);
      // Ask other hosts for missing results only for a local caller: another host's request is never passed on.
      if (caller.kind !== "host") await asked.settle();
      const rows = await migrationRows(deps);
      return migration === undefined ? rows : rows.filter(({ id }) => id === migration);
    },
    rates: ({ migration }) => deps.migrations.rates.of(migration),
    metrics: () => metrics.families(),
  };
}

async function status(
  deps: ApiDeps,
  { since, tried, health, checks, backups, inventories, notices, weakWays }: Sources,
): Promise<Status> {
  const [told, ownChecks, lastBackups, gaps, ofHosts] = await Promise.all([
    health.forStatus(),
    checks.list(),
    backups.of(() => true),
    deps.versions.survey(),
    inventories.all(),
  ]);
  const domains = await withToldRestarts(deps, await domainRows(deps));
  return statusOf({
    ...(await localFacts(deps, notices, domains)),
    failovers: await notices.failovers.ofCluster(),
    stateSeconds: since.of(domains),
    warnings: await deps.warnings(),
    tried: await tried.all(),
    relays: await relayQuotas(deps),
    networks: networkRows(deps),
    runs: runRows(runFacts(deps)),
    weakWays: await weakWays(),
    checks: [...ownChecks, ...told.checks],
    backups: lastBackups,
    told,
    gaps,
    inventories: ofHosts,
    isExcluded: deps.recovery.isExcluded(),
  });
}

/** Answers another host's `health` request from local data only. */
async function healthHere(deps: ApiDeps, notices: Notices): Promise<Api["health"]["result"]> {
  const own = (await deps.metadata.domains.list()).filter(({ owner }) => owner === deps.self);
  const domains = (await reportsOf(deps, own)).map((seen) => domainRow(deps, seen));
  // The other host sees for itself how long a VM has been suspended.
  const stateSeconds = (): number => 0;
  return ownHealth({
    ...(await localFacts(deps, notices, domains)),
    stateSeconds,
    tried: await triedHere(deps),
  });
}

/** Collects the facts that this host has without asking another one. */
async function localFacts(
  deps: ApiDeps,
  notices: Notices,
  domains: readonly DomainRow[],
): Promise<Omit<StatusFacts, "stateSeconds">> {
  const members = listedMembers(deps, await memberRows(deps));
  const folders = await deps.space.folders();
  const [disk = { freeBytes: 0, sizeBytes: 0 }] = folders.sort(
    (a, b) => a.freeBytes / a.sizeBytes - b.freeBytes / b.sizeBytes,
  );
  return {
    hostName: deps.hostName,
    now: new Date(),
    members,
    domains,
    migrations: await unacknowledgedMigrations(deps, notices, domains),
    isSingleCopy: (domain) => deps.singleCopy.has(domain),
    http: { url: deps.httpUrl(), takenAddress: deps.httpTaken() },
    disk,
    clock: clockFacts(deps),
    later: await laterStates(deps),
    self: deps.self,
    isDataSilent: await isDataSilent(deps),
    ownNetworkProblems: await ownNetworkProblems(deps, domains),
    silentSources: await silentSources(deps, members),
    narrowPaths: deps.narrowPaths(),
    portsProblem: deps.portsProblem(),
  };
}

/** Returns the last migration of each of this host's VMs, unless it has failed and is acknowledged. */
async function unacknowledgedMigrations(
  deps: ApiDeps,
  { acknowledgements }: Notices,
  domains: readonly DomainRow[],
): Promise<Migration[]> {
  const own = domains.filter(({ host }) => host === deps.self);
  const [migrations, acknowledged] = [await lastMigrations(deps, own), await acknowledgements.all()];
  return migrations.filter(({ id, domain }) => acknowledged.get(domain)?.migration !== id);
}

async function acknowledge(
  deps: ApiDeps,
  { notices, health }: Sources,
  query: string,
): Promise<Api["acknowledge"]["result"]> {
  const row = rowCalled(await domainRows(deps), query, deps.self);
  const { id, name } = row;
  const failover = (await notices.failovers.ofCluster()).find(({ domain }) => domain === id);
  const failed = (await unacknowledgedMigrations(deps, notices, [row])).find(
    ({ state }) => state === "failed",
  );
  const acknowledged = [
    ...(failover === undefined ? [] : [failoverText(name, failover, new Date())]),
    ...(failed === undefined ? [] : [failureText(failed)]),
  ];
  if (acknowledged.length === 0 && row.host !== deps.self) {
    // Only the VM's host keeps the notice of a failed migration.
    const { wants } = await health.forStatus();
    if (wants.some(({ code, domain }) => code === "MIGRATION_FAILED" && domain === name))
      throw new NodeError("DOMAIN_ELSEWHERE", { domain: name, host: row.hostName });
  }
  const what = {
    ...(failover && { failover: failover.generation }),
    ...(failed && { migration: failed.id }),
  };
  if (acknowledged.length > 0) await notices.acknowledgements.add(id, what);
  return { domain: id, name, acknowledged };
}

function clockFacts({ clock, peers }: ApiDeps): ClockFacts {
  const ahead = clock.ahead().map(({ host, aheadMs }) => ({
    host,
    hostName: peers.nameOf(host),
    seconds: aheadMs / 1000,
  }));
  return { isSet: clock.isSet, ahead };
}

async function setSingleCopy(
  deps: ApiDeps,
  inventories: Inventories,
  { domain: query, back = false }: Api["put-away"]["params"],
): Promise<Api["put-away"]["result"]> {
  const rows = await domainRows(deps);
  const isKnown = rows.some(({ id, name, state }) => state !== "gone" && (id === query || name === query));
  const others = isKnown ? [] : [...(await inventories.all()).values()].flatMap((each) => each.unregistered);
  const unregistered = others
    .filter(({ name }) => name === query)
    .map(({ uuid, name }) => ({ id: uuid, name }));
  const [found = rowCalled(rows, query, deps.self), ...namesakes] = unregistered;
  for (const { id } of namesakes) await deps.singleCopy.set(id, !back);
  await deps.singleCopy.set(found.id, !back);
  return { domain: found.id, name: found.name, isPutAway: !back };
}

function events({ eventLog }: ApiDeps, params: Api["events"]["params"]): readonly Happening[] {
  const { host, domain, since, wrong, before = Infinity, limit = 100 } = params;
  const sinceMs = since === undefined ? 0 : Date.parse(since);
  const fits = (event: Happening): boolean =>
    event.number < before &&
    (host === undefined || event.host === host || event.from === host) &&
    (domain === undefined || event.domain === domain || event.domainId === domain) &&
    (wrong !== true || event.isWrong) &&
    Date.parse(event.at) >= sinceMs;
  return eventLog.newest().filter(fits).slice(0, limit);
}

/**
 * Remembers how long VMs have been in a state that may need attention: suspended, or without a certain owner after an
 * interrupted migration.
 */
class StateClock {
  readonly #deps: Pick<ApiDeps, "placements" | "membership">;
  #since = new Map<string, { state: string; atMs: number }>();

  constructor(deps: Pick<ApiDeps, "placements" | "membership">) {
    this.#deps = deps;
  }

  /** Compares the VMs with those of the last call. Returns how long each of them has been in its state. */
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

  /** Returns when the VM's host published this state; undefined if the last published state is another one. */
  #publishedAt(domain: string, state: string): number | undefined {
    const claim = this.#deps.placements.view(domain)?.claim;
    if (claim === undefined || placedState(this.#deps, claim) !== state) return undefined;
    return Math.min(claim.timeMs, Date.now());
  }
}

/** Builds the `health` answer: the facts that only this host can see. `facts.domains` are its own VMs. */
function ownHealth(facts: StatusFacts): Health {
  const wants = statusOf(facts)
    .wants.filter(({ code, domain, domains }) => !UNTOLD.has(code) && (domain ?? domains) !== undefined)
    .map((problem) => ({ ...problem, says: problem.says.slice(0, TEXT_LENGTH_MAX) }));
  const replicated = facts.domains
    .flatMap(({ id: domain, generation, protection }) =>
      protection ? [{ domain, generation, protection }] : [],
    )
    .sort((a, b) => Number(isLate(b)) - Number(isLate(a)));
  return { wants: fitting(wants), replicated: fitting(replicated) };
}

function isLate({ protection }: Health["replicated"][number]): boolean {
  return protection.some(({ late }) => late !== undefined);
}

function fitting<Row>(rows: readonly Row[]): Row[] {
  let bytes = 0;
  return rows.filter((row) => {
    bytes += Buffer.byteLength(JSON.stringify(row));
    return bytes <= LIST_BYTES_MAX;
  });
}
