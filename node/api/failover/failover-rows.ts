/** Builds a VM's failover summary: who votes, who would take over, what would be lost, and what the VM waits for. */

import { toType } from "../../../protocol/command-text.ts";
import { isMajority, successorsOf } from "../../../protocol/failover/claim.ts";
import type { DomainRow, Restart } from "../../contract/api.ts";
import type { FailoverStatus, HolderStatus, WatcherStatus } from "../../control/failover/failover-status.ts";
import { firstToTakeOver, lackOfMemory } from "../../control/failover/own-copies.ts";
import { BOOTS_MAX, BOOTS_WITHIN_MS } from "../../control/failover/restarts.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import { named, roughly } from "../words.ts";

type Deps = Pick<
  ApiDeps,
  "self" | "hostName" | "peers" | "failover" | "membership" | "placements" | "labels"
>;
type Row = Pick<DomainRow, "id" | "name" | "state" | "memoryBytes" | "protection">;
type Told = Omit<Restart, "voters" | "patience" | "term">;
type About = Pick<FailoverStatus, "claim" | "promises"> & {
  row: Row;
  labels: Deps["labels"];
  nameOf(host: string): string;
};

const STOPPED: Told = { state: "stopped", says: "it was shut down, and stays off if its host is lost" };
const PAUSED: Told = {
  state: "paused",
  says: "failover is paused, because its voters have shut down; it resumes when a majority of them is back",
};

/**
 * Adds the failover summary (`restart`) to the row of a VM with automatic failover. Only a voter or a host with a
 * replica has this information.
 */
export function withRestart<R extends Row>(deps: Deps, row: R): R & Pick<DomainRow, "restart"> {
  const look = deps.failover.look(row.id);
  if (look === undefined || row.state === "gone") return row;
  const { claim, promises } = look;
  const about = {
    row,
    claim,
    promises,
    labels: deps.labels,
    nameOf: (host: string) => hostNameOf(deps, host),
  };
  const voters = claim.guard.voters.map((host) => ({
    host,
    hostName: about.nameOf(host),
    ...(look.role === "holder" && { answers: look.answering.includes(host) }),
  }));
  const told = look.role === "holder" ? atHolder(look, about) : atWatcher(deps, look, about);
  return { ...row, restart: { ...told, voters, patience: claim.guard.patience, term: claim.term } };
}

function atHolder(look: HolderStatus, about: About): Told {
  const { row, claim, nameOf } = about;
  const { answering, leaseMs, problem = clockProblemOf(look, about) } = look;
  const known = { leaseSeconds: leaseMs / 1000, ...(problem !== undefined && { problem }) };
  const silent = claim.guard.voters.filter((host) => !answering.includes(host)).map(nameOf);
  const here = nameOf(claim.owner);
  if (look.isElected)
    return { ...known, state: "restarting", says: `${here} was elected, and boots it`, takesOver: here };
  if (claim.wish === "off" && row.state === "shutoff") return { ...known, ...STOPPED };
  if (look.isPaused) return { ...known, ...PAUSED };
  if (look.givesWayTo !== undefined) {
    const takesOver = nameOf(look.givesWayTo);
    const says = `${here} has failed to boot it ${BOOTS_MAX} times, and lets ${takesOver} take over`;
    return { ...known, state: "electing", says, takesOver };
  }
  if (look.isHeld || leaseMs === 0) {
    const why = silent.length > 0 ? `${here} gets no lease from ${named(silent)}` : `${here} has no lease`;
    const adopt = toType`sojourn recover ${row.name} --adopt --reason TEXT`;
    return {
      ...known,
      state: "cut-off",
      says: `${why}; the VM resumes when it gets a lease, unless another host has taken over`,
      remedy: `check the network; if the other voters are certainly off, ${adopt} on ${here} lets it run without them`,
    };
  }
  if (row.state === "crashed" && look.isExhausted) {
    const says = `it was booted ${BOOTS_MAX} times within ${roughly(BOOTS_WITHIN_MS / 1000)}, and is off again`;
    return {
      ...known,
      state: "gave-up",
      says,
      remedy: `${toType`sojourn start ${row.name}`} tries again at once`,
    };
  }
  if (row.state === "crashed")
    return { ...known, state: "restarting", says: `it has crashed, and ${here} boots it again` };
  return { ...known, ...successorOf(look, about) };
}

function clockProblemOf({ fastClocks }: HolderStatus, { claim, nameOf }: About): string | undefined {
  if (fastClocks.length === 0) return undefined;
  const hosts = named(fastClocks.map(({ host }) => nameOf(host)));
  const percent = Math.round(100 * (Math.max(...fastClocks.map(({ rate }) => rate)) - 1));
  return `time runs ${percent} % faster on ${hosts} than on ${nameOf(claim.owner)}, so leases are shorter; check the clocks and time services of these hosts`;
}

/** Returns why the host would not take over, by its own answer. */
function refusalOf(host: string, { promises, nameOf }: About): string | undefined {
  const promise = promises.get(host);
  return promise && "obstacle" in promise ? `${nameOf(host)} would not: ${promise.obstacle}` : undefined;
}

/** `more` continues the sentence "beta would take over". */
function ready({ host, waitsMs }: { host: string; waitsMs: number }, { nameOf }: About, more: string): Told {
  const takesOver = nameOf(host);
  if (waitsMs === 0) return { state: "ready", says: `${takesOver} would take over${more}`, takesOver };
  const waitsSeconds = Math.ceil(waitsMs / 1000);
  const says = `${takesOver} has just booted, and waits ${roughly(waitsSeconds)} more; then it would take over${more}`;
  return { state: "ready", says, takesOver, waitsSeconds };
}

function successorOf({ fitness, staleOn }: HolderStatus, about: About): Told {
  const { row, claim, promises, nameOf } = about;
  const reasons = [...(staleOn ?? [])].map(([host, why]) => `the replica on ${nameOf(host)} ${why}`);
  /** By host that could take over: the age of its point. */
  const ages = new Map<string, number>();
  let lacksMemory: string | undefined;
  for (const host of claim.copies) {
    const name = nameOf(host);
    const refusal = refusalOf(host, about);
    // A promise includes the host's fitness, and may be newer.
    const answer = (promises.has(host) && refusal === undefined ? undefined : fitness.get(host)) ?? {};
    const lack = lackOfMemory(answer, row);
    const point = row.protection?.find((copy) => copy.host === host)?.point;
    if (answer.obstacle !== undefined) reasons.push(answer.obstacle);
    else if (lack !== undefined) {
      reasons.push(`${name} ${lack}`);
      lacksMemory ??= name;
    } else if (point === undefined) reasons.push(`${name} has no recovery point yet`);
    else if (Number.parseInt(point.name, 10) < claim.since)
      reasons.push(`${name} has no recovery point since the last failover, or since failover was enabled`);
    else if (refusal !== undefined) reasons.push(refusal);
    else ages.set(host, point.ageSeconds);
  }
  const first = firstToTakeOver([...ages.keys()], promises, about.labels);
  if (first !== undefined) {
    const losesSeconds = ages.get(first.host)!;
    const { freeMemoryBytes } = fitness.get(first.host) ?? {};
    return {
      ...ready(first, about, `, and the last ${roughly(losesSeconds)} would be lost`),
      losesSeconds,
      ...(freeMemoryBytes !== undefined && { freeMemoryBytes }),
    };
  }
  if (reasons.length > 0) {
    const another = toType`sojourn protect ${row.name} --on HOST`;
    return {
      state: "no-copy",
      says: `no host could take over now: ${reasons.join("; ")}`,
      ...(lacksMemory !== undefined && {
        remedy: `stop a VM on ${lacksMemory}, or give the VM another replica: ${another}`,
      }),
    };
  }
  const remedy = `${toType`sojourn protect ${row.name} --failover`} chooses a host for a replica`;
  return { state: "no-copy", says: "no host could take over, because the VM is not replicated", remedy };
}

function atWatcher({ self, membership, placements }: Deps, look: WatcherStatus, about: About): Told {
  const { row, claim, promises, nameOf } = about;
  const { silentMs, freeInMs, copy, reachesVoters } = look;
  const owner = nameOf(claim.owner);
  const successors = successorsOf(claim);
  const adopt = toType`sojourn recover ${row.name} --adopt --reason TEXT`;
  const remedy = `${membership.statusOf(claim.owner) === "alive" ? `look at ${owner}` : `bring ${owner} up`}; if the VM is certainly off there, ${adopt} on a host with a replica runs that replica`;
  if (claim.wish !== "on") {
    if (placements.view(row.id)?.claim.state !== "running") return STOPPED;
    if (silentMs === undefined) return PAUSED;
    return { state: "waits", says: `${owner} stopped answering while failover was paused`, remedy };
  }
  if (silentMs === undefined) {
    const published = placements.view(row.id)?.claim;
    if (published !== undefined && published.host !== claim.owner && published.generation < claim.since)
      return { state: "restarting", says: `${owner} was elected, and boots it`, takesOver: owner };
    if (claim.copies.length === 0)
      return { state: "no-copy", says: "no host could take over, because the VM is not replicated" };
    const refusals = claim.copies.map((host) => refusalOf(host, about));
    const first = firstToTakeOver(
      claim.copies.filter((_, index) => refusals[index] === undefined),
      promises,
      about.labels,
    );
    if (first !== undefined) return ready(first, about, ` from ${owner}`);
    return { state: "no-copy", says: `no host could take over now: ${refusals.join("; ")}` };
  }
  const silent = `${owner} has not renewed its lease for ${roughly(silentMs / 1000)}`;
  const obstacle =
    successors.includes(self) && copy !== undefined && "obstacle" in copy ? copy.obstacle : undefined;
  const mayWin = (host: string): boolean =>
    host === self ? obstacle === undefined : membership.statusOf(host) === "alive";
  const next = (copy !== undefined && "obstacle" in copy && copy.yieldsTo) || successors.find(mayWin);
  const mayVote = (host: string): boolean =>
    host === self || (membership.statusOf(host) !== "dead" && membership.isMember(host));
  const hasQuorum = isMajority(claim.guard, claim.guard.voters.filter(mayVote));
  // An election takes a few seconds. If the owner has been silent much longer, the election is blocked.
  if (next !== undefined && hasQuorum && (freeInMs > 0 || silentMs < 60_000 * claim.guard.patience)) {
    const when = freeInMs > 0 ? `in about ${roughly(freeInMs / 1000)}` : "now";
    return {
      state: "electing",
      says: `${silent}; ${nameOf(next)} takes over ${when}`,
      takesOver: nameOf(next),
    };
  }
  const why =
    obstacle !== undefined
      ? `${nameOf(self)} cannot take over: ${obstacle}`
      : next === undefined
        ? "no host with a current replica is up"
        : reachesVoters && hasQuorum
          ? `${nameOf(next)} has not been elected: it cannot start its replica, or other voters still hear ${owner}`
          : "no majority of the voters answers";
  return { state: "waits", says: `${silent}, and ${why}`, remedy };
}
