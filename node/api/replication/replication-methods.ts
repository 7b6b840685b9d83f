/**
 * The RPC methods that start (`protect`) and end (`unprotect`) a VM's replication, and list its recovery points on all
 * hosts.
 */

import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { untilAborted } from "../../../storage/queues.ts";
import type { Api, ApiHandlers, Protection } from "../../contract/api.ts";
import { namedHost } from "../../contract/named-host.ts";
import { pointsText } from "../../contract/replication-notes.ts";
import type { NodeError } from "../../errors/errors.ts";
import type { HeldPoint, HeldPoints } from "../../ipc/held-points.ts";
import type { ApiDeps } from "../deps.ts";
import { doubtNotes } from "../doubt-notes.ts";
import { replicaObstacles } from "../hypervisor-differences.ts";
import { domainElsewhere, domainHere, hostCalled } from "../names.ts";
import { bestReplicas } from "./best-replicas.ts";
import { pointOf, ratesText, replicationRows } from "./replication-rows.ts";

/** How long `points` waits for a host's answer. */
const ASKED_MS = 5_000;

export function replicationHandlers(
  deps: ApiDeps,
): Pick<ApiHandlers, "protect" | "unprotect" | "points" | "best-replicas"> {
  return {
    protect: (params) => protect(deps, params),
    unprotect: async ({ domain: query, host }) => {
      const domain = await domainHere(deps, query);
      const { name } = (await deps.metadata.domains.get(domain))!;
      const one = host === undefined ? undefined : await keeperCalled(deps, domain, host);
      const hadFailover = deps.failover.look(domain) !== undefined;
      // If all replication ends, turn automatic failover off: without a replica, a lost lease would only stop the VM.
      if (one === undefined) await deps.failover.end(domain);
      const ended = await deps.data().replication.unprotect(domain, one?.host);
      const protection = await protectionOf(deps, domain);
      if (one !== undefined && ended.length === 0)
        return { domain, name, protection, notes: [`${name} was not replicated to ${one.hostName}`] };
      if (!hadFailover || protection.length > 0) return { domain, name, protection };
      const note =
        one === undefined
          ? `the automatic failover of ${name} has ended too`
          : `${name} still has automatic failover: it is suspended if its host is cut off, but no host can take over; ${toType`sojourn end failover ${name}`} ends that`;
      return { domain, name, protection, notes: [note] };
    },
    points: ({ domain }) => points(deps, domain),
    "best-replicas": ({ host }) => bestReplicas(deps, host),
  };
}

/**
 * Finds a host by its name or id. Searches the VM's replication targets first, because they may have left the cluster.
 */
async function keeperCalled(
  deps: ApiDeps,
  domain: string,
  query: string,
): Promise<{ host: string; hostName: string }> {
  const keepers = (await deps.metadata.replications.list(domain)).flatMap(({ host, everyMs }) =>
    everyMs === undefined ? [] : [{ host, hostName: deps.peers.nameOf(host) }],
  );
  try {
    return namedHost(keepers, query);
  } catch (error) {
    if ((error as NodeError).code !== "HOST_UNKNOWN") throw error;
    return hostCalled(deps, query);
  }
}

async function protect(
  deps: ApiDeps,
  { domain: query, host: wanted, amends, isNamed, ...given }: Api["protect"]["params"],
): Promise<Api["protect"]["result"]> {
  const domain = await domainHere(deps, query);
  const { host, hostName } = hostCalled(deps, wanted);
  if (host !== deps.self) await deps.versions.refuse(host);
  const replaced = amends && !isNamed ? await orphanFor(deps, domain, host) : undefined;
  const schedule = { ...replaced?.schedule, ...given };
  const request = { host, name: hostName, ...schedule, ...(amends && !isNamed && { keepsChoice: true }) };
  const { keep } = schedule;
  const dropped = keep === undefined ? [] : await droppedNotes(deps, domain, { host, hostName, keep });
  const { name } = await deps.data().replication.protect(domain, request);
  if (replaced !== undefined) await deps.data().replication.unprotect(domain, replaced.host);
  await endFormerNamesakes(deps, domain, hostName);
  const outrun = await deps.data().replication.outrun(domain, host);
  const record = await deps.metadata.domains.get(domain);
  const obstacles = record === undefined ? [] : await replicaObstacles(record, () => deps.peers.ask(host));
  const notes = [
    ...(replaced === undefined ? [] : [`${hostName} takes the place of ${deps.peers.nameOf(replaced.host)}`]),
    ...dropped,
    ...(await doubtNotes(deps, domain)),
    ...obstacles.map(
      (text) => `${hostName} keeps the replica, but cannot run ${name} as it is configured: ${text}`,
    ),
    ...(outrun === undefined
      ? []
      : [
          `${hostName} will fall behind: ${ratesText(outrun.writtenBytesPerSecond, outrun.sentBytesPerSecond)}; a longer --every sends less`,
        ]),
    ...((schedule.keep ?? 1) > 1
      ? [
          `a move or a failover of ${name} to ${hostName} sets the older points there aside, in a second copy of its disks; unless its file system can clone, the VM waits for that copy`,
        ]
      : []),
  ];
  return { domain, name, protection: await protectionOf(deps, domain), ...(notes.length > 0 && { notes }) };
}

type Orphan = {
  host: string;
  schedule: Pick<Api["protect"]["params"], "everyMs" | "keep" | "quiesce" | "bandwidth">;
};

/** Returns a schedule of a former member, which `host` takes over unless it has a schedule of its own. */
async function orphanFor(
  { metadata, membership }: ApiDeps,
  domain: string,
  host: string,
): Promise<Orphan | undefined> {
  const all = (await metadata.replications.list(domain)).filter(({ everyMs }) => everyMs !== undefined);
  const orphan = all.find((each) => !membership.isMember(each.host));
  if (orphan === undefined || all.some((each) => each.host === host)) return undefined;
  const { keep, quiesce } =
    (await metadata.terms.get(domain))?.schedules.find((each) => each.host === orphan.host) ?? {};
  const { everyMs, bandwidth } = orphan;
  const more = { ...(keep && { keep }), ...(quiesce && { quiesce }), ...(bandwidth && { bandwidth }) };
  return { host: orphan.host, schedule: { everyMs: everyMs!, ...more } };
}

/** Names the points that a host deletes if it keeps only `keep`. Call this before the host gets that number. */
async function droppedNotes(
  deps: ApiDeps,
  domain: string,
  { host, hostName, keep }: { host: string; hostName: string; keep: number },
): Promise<string[]> {
  const former =
    (await deps.metadata.terms.get(domain))?.schedules.find((each) => each.host === host)?.keep ?? 1;
  if (former <= keep) return [];
  const why = `--keep is ${keep} now, and was ${former}`;
  const held = await heldBy(deps, host, domain);
  if (held === undefined)
    return [`${hostName} does not answer; it will delete its oldest recovery points: ${why}`];
  const older = held.points.slice(1).filter(({ ownEndUntilMs }) => ownEndUntilMs === undefined);
  const names = older.slice(keep - 1).map(({ name }) => name);
  return names.length === 0 ? [] : [`${hostName} deletes the recovery ${pointsText(names)}: ${why}`];
}

/** Ends replication to former members named `hostName`, so that the name refers only to the new host's replica. */
async function endFormerNamesakes(deps: ApiDeps, domain: string, hostName: string): Promise<void> {
  for (const { host, everyMs } of await deps.metadata.replications.list(domain))
    if (everyMs !== undefined && deps.peers.nameOf(host) === hostName && !deps.membership.isMember(host))
      await deps.data().replication.unprotect(domain, host);
}

/**
 * Starts the replication of a new VM to the hosts in `protect.on` of config.json. Returns a note for each failure.
 * Never rejects.
 */
export async function protectNew(deps: ApiDeps, { id, name }: DomainRecord): Promise<string[]> {
  const { on, ...schedule } = deps.protectByDefault;
  const notes: string[] = [];
  for (const wanted of on) {
    try {
      const { host, hostName } = hostCalled(deps, wanted);
      // Skip this host, so that all hosts can share one list. A host that is down gets its copy when it is back.
      if (host !== deps.self)
        await deps.data().replication.protect(id, { host, name: hostName, ...schedule, isUnasked: true });
    } catch (error) {
      const remedy = `correct protect.on in config.json; ${toType`sojourn protect ${name} --on HOST`} replicates it now`;
      notes.push(`${name} is not replicated to ${wanted}: ${messageOf(error)}; ${remedy}`);
    }
  }
  return notes;
}

/** Lists the VM's recovery points by host: first this host's replication targets, then any other host that has some. */
async function points(deps: ApiDeps, query: string): Promise<Api["points"]["result"]> {
  const { metadata, self } = deps;
  const record = await metadata.domains.find(query);
  const isMine = record?.owner === self;
  const id = isMine
    ? record.id
    : ((await domainElsewhere(deps, query).catch(() => undefined))?.id ?? record?.id);
  const domain = id ?? (await domainHere(deps, query));
  const scheduled = isMine ? await protectionOf(deps, domain) : [];
  const hosts = [{ host: self, hostName: deps.hostName }, ...deps.peers.views()];
  const held = new Map(
    await Promise.all(hosts.map(async ({ host }) => [host, await heldBy(deps, host, domain)] as const)),
  );
  const withKept = (row: Protection): Protection => {
    const found = held.get(row.host);
    return found === undefined
      ? row
      : { ...row, kept: [...found.points, ...(found.setAside ?? [])].map(keptOf) };
  };
  const others = hosts.flatMap(({ host, hostName }): Protection[] => {
    const { points: [newest] = [], setAside } = held.get(host) ?? {};
    if (scheduled.some((row) => row.host === host)) return [];
    // Skip copies that a migration left behind (`.end`): `sojourn replicas` lists those.
    if (newest !== undefined && (!newest.name.endsWith(".end") || newest.ownEndUntilMs !== undefined))
      return [{ host, hostName, point: pointOf(newest) }];
    return setAside === undefined ? [] : [{ host, hostName }];
  });
  if (!isMine && others.length === 0) await domainHere(deps, query);
  return [...scheduled, ...others].map(withKept);
}

/** Asks a host which recovery points of the VM it keeps. Returns undefined if it does not answer. */
async function heldBy(deps: ApiDeps, host: string, domain: string): Promise<HeldPoints | undefined> {
  if (host === deps.self) return deps.data().replication.heldPoints(domain);
  if (deps.membership.view(host)?.status === "dead") return undefined;
  const signal = AbortSignal.timeout(ASKED_MS);
  const asked = deps.peers.greet(host).then((asker) => asker.ask("points", { domain }, signal));
  return untilAborted(asked, signal).catch(() => undefined);
}

function keptOf({
  bytes,
  isFrozen,
  ownEndUntilMs,
  isLaterState,
  isChanged,
  untilMs,
  ...point
}: HeldPoint & { untilMs?: number }): NonNullable<Protection["kept"]>[number] {
  const until = ownEndUntilMs === undefined ? undefined : new Date(ownEndUntilMs).toISOString();
  return {
    ...pointOf(point),
    bytes,
    isFrozen,
    ...(until !== undefined && (isLaterState ? { laterStateUntil: until } : { ownEndUntil: until })),
    ...(untilMs !== undefined && { setAsideUntil: new Date(untilMs).toISOString() }),
    ...(isChanged && { isChanged }),
  };
}

/** For a VM of this host: returns the replication state of each of its replicas. */
export async function protectionOf(deps: ApiDeps, domain: string): Promise<readonly Protection[]> {
  const record = await deps.metadata.domains.get(domain);
  if (record === undefined) return [];
  const [look] = await deps.data().status.reportAll([{ record, generations: [] }]);
  return replicationRows(deps, look?.protection);
}
