/**
 * The RPC methods that turn automatic failover on (`guard`) and off (`unguard`), for `protect --failover`. They choose
 * the voters, and a host for a replica if there is none.
 */

import { toType } from "../../../protocol/command-text.ts";
import { VOTERS_MAX } from "../../../protocol/failover/claim.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { Api, ApiHandlers, DomainRow, Restarting } from "../../contract/api.ts";
import { lackOfMemory } from "../../control/failover/own-copies.ts";
import { NodeError } from "../../errors/errors.ts";
import { nodeErrorOf } from "../../errors/told-errors.ts";
import type { ApiDeps } from "../deps.ts";
import { domainHere, hostCalled, hostNameOf } from "../names.ts";
import { lanRisks } from "../networks/failover-risks.ts";
import { singleRelays, singleRelayText } from "../ways/single-relays.ts";

const EVERY_MS = 60_000;
/** At most this many members are asked whether they can vote or keep a copy. */
const ASKED_MAX = 12;

type RowOf = (deps: ApiDeps, record: DomainRecord) => Promise<DomainRow>;

export function failoverHandlers(deps: ApiDeps, rowOf: RowOf): Pick<ApiHandlers, "guard" | "unguard"> {
  return {
    guard: async (params) => restartingOf(deps, await rowOf(deps, await guard(deps, params))),
    unguard: async ({ domain }) => {
      const record = await recordOf(deps, domain);
      await deps.failover.end(record.id);
      return restartingOf(deps, await rowOf(deps, record));
    },
  };
}

async function guard(
  deps: ApiDeps,
  { domain, witnesses: names = [], patience }: Api["guard"]["params"],
): Promise<DomainRecord> {
  const { self, failover, metadata, peers } = deps;
  const record = await recordOf(deps, domain);
  const witnesses = names.map((name) => hostCalled(deps, name).host);
  if (witnesses.includes(self))
    throw new NodeError("USAGE", {
      reason: `${deps.hostName} runs ${record.name}, and is a voter already; name another host as the witness`,
    });
  if (peers.views().filter(({ host }) => host !== self).length < 2) {
    const reason = "that takes three hosts, because two cannot tell a lost host from a cut cable";
    throw refused(
      record,
      reason,
      "any small computer can be the third: `sojourn invite` prints what to type there",
    );
  }
  const { obstacle } = await failover.fitness(self, record);
  if (obstacle !== undefined) throw refused(record, obstacle, "failover was not changed");
  const known = (await metadata.replications.list(record.id)).filter(({ everyMs }) => everyMs !== undefined);
  const present = failover.look(record.id)?.claim.guard;
  const scheduled = known.toSorted((a, b) => a.everyMs! - b.everyMs!).map(({ host }) => host);
  const copy = await copyHost(deps, record, { scheduled, witnesses });
  try {
    const kept = witnesses.length > 0 ? [] : (present?.voters ?? []);
    const voters = await votersOf(deps, record, {
      needed: [self, copy, ...witnesses],
      preferred: [...kept, ...scheduled],
      least: kept.length,
    });
    await failover.begin(record.id, { voters, patience: patience ?? present?.patience ?? 1 });
  } catch (error) {
    if (scheduled.length === 0 && failover.look(record.id) === undefined)
      await deps.data().replication.unprotect(record.id, copy);
    throw error;
  }
  await deps.data().replication.failoverBegun(record.id);
  return record;
}

/**
 * Returns a host that has a replica and could take over. If the VM is not replicated yet, starts replication to a
 * suitable host. A host with too little free memory is the last choice: it can take over only when some of its guests
 * have ended.
 */
async function copyHost(
  deps: ApiDeps,
  record: DomainRecord,
  { scheduled, witnesses }: { scheduled: readonly string[]; witnesses: readonly string[] },
): Promise<string> {
  const { failover, metadata, membership, labels } = deps;
  const hasCopy = (await metadata.replicas.list(record.id)).map(({ host }) => host);
  const rank = (host: string): number => (witnesses.includes(host) ? 2 : hasCopy.includes(host) ? 0 : 1);
  const free = (host: string): number => membership.view(host)?.freeBytes ?? 0;
  const drawback = (host: string): number => labels.drawbackOf(record.id, host);
  const others = livingOf(deps)
    .filter((host) => !labels.isInMaintenance(host))
    .toSorted((a, b) => drawback(a) - drawback(b) || rank(a) - rank(b) || free(b) - free(a));
  const drained = scheduled.length > 0 ? [] : livingOf(deps).filter((host) => labels.isInMaintenance(host));
  const reasons = drained.map((host) => `${hostNameOf(deps, host)} is in maintenance`);
  const accepts = async (host: string): Promise<boolean> => {
    const name = hostNameOf(deps, host);
    try {
      if (scheduled.length === 0)
        await deps.data().replication.protect(record.id, { host, name, everyMs: EVERY_MS });
      return true;
    } catch (error) {
      reasons.push(nodeErrorOf(error).message);
      return false;
    }
  };
  const shortOfMemory: string[] = [];
  for (const host of scheduled.length > 0 ? scheduled : others.slice(0, ASKED_MAX)) {
    const fitness = await failover.fitness(host, record);
    if (fitness.obstacle !== undefined) reasons.push(fitness.obstacle);
    else if (lackOfMemory(fitness, record) !== undefined) shortOfMemory.push(host);
    else if (await accepts(host)) return host;
  }
  for (const host of shortOfMemory) if (await accepts(host)) return host;
  const reason = `no host could take over: ${reasons.join("; ") || "no other one is up"}`;
  throw refused(
    record,
    reason,
    `${toType`sojourn protect ${record.name} --on HOST --failover`} names another one; failover was not changed`,
  );
}

/**
 * Chooses the voters: the `needed` hosts, plus other living hosts. There are three voters in all, or five if `needed`
 * has more than three hosts or `least` is above three.
 */
async function votersOf(
  deps: ApiDeps,
  record: DomainRecord,
  { needed, preferred, least }: { needed: readonly string[]; preferred: readonly string[]; least: number },
): Promise<string[]> {
  const voters = new Set(needed);
  const count = Math.max(voters.size, least) > 3 ? VOTERS_MAX : 3;
  const living = livingOf(deps);
  const drained = (host: string): number =>
    Number(!preferred.includes(host) && deps.labels.isInMaintenance(host));
  const spare = new Set([...preferred.filter((host) => living.includes(host)), ...living]);
  const reasons: string[] = [];
  for (const host of [...spare]
    .filter((each) => !voters.has(each))
    .sort((a, b) => drained(a) - drained(b))
    .slice(0, ASKED_MAX)) {
    if (voters.size === count) break;
    const silence = await deps.failover.whyNoVoter(host, record.id);
    if (silence === undefined) voters.add(host);
    else reasons.push(silence);
  }
  if (voters.size === count) return [...voters];
  const reason = [
    `failover needs ${count} voting hosts, and only ${voters.size} are available`,
    ...reasons,
  ].join("; ");
  throw refused(record, reason, "`sojourn members` shows which hosts are up; failover was not changed");
}

function livingOf({ membership, self }: ApiDeps): string[] {
  return membership.active().filter((host) => host !== self);
}

async function recordOf(deps: ApiDeps, query: string): Promise<DomainRecord> {
  const record = await deps.metadata.domains.get(await domainHere(deps, query));
  if (record === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query });
  return record;
}

async function restartingOf(deps: ApiDeps, { id, name, restart }: DomainRow): Promise<Restarting> {
  const relays = (await singleRelays(deps, [id])).get(id) ?? [];
  const notes = relays.map((relayName) => {
    const { says, remedy } = singleRelayText({ hostName: deps.hostName, relayName, domains: [name] });
    return `${says}; ${remedy}.`;
  });
  notes.push(...lanRisks(deps, [{ id, name }]).map(({ says, remedy }) => `${name} ${says}; ${remedy}.`));
  return {
    domain: id,
    name,
    ...(restart && { restart }),
    ...(notes.length > 0 && { notes }),
  };
}

function refused({ name }: DomainRecord, reason: string, remedy: string): NodeError {
  return new NodeError("RESTART_REFUSED", { domain: name, reason, remedy });
}
