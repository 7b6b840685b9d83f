/**
 * Finds the hosts of the cluster that do not answer or are no longer members, and the VMs that were there. No host runs
 * these VMs now, so `status` names them until they run again or are given up.
 */

import { toType } from "../../../protocol/command-text.ts";
import type { DomainRow, MemberRow, StatusProblem } from "../../contract/api.ts";
import { joinAgain, STAY_OUT } from "../../errors/excluded-remedies.ts";
import { named, roughly } from "../words.ts";

type Refusal = { reason: string; remedy: string };

/** Grace period after the daemon starts, before a host that has sent nothing yet counts as silent. */
const FIRST_WORD_WITHIN_SECONDS = 60;
/** Maximum number of VM names in a problem's machine-readable list. Its message shows fewer. */
export const NAMED_MAX = 100;

/** Whether the host is believed dead, or has not been heard since this daemon started. */
function isSilent({ state, self, stateSeconds = 0 }: MemberRow): boolean {
  if (self) return false;
  return state === "dead" || (state === "unknown" && stateSeconds >= FIRST_WORD_WITHIN_SECONDS);
}

/** Returns the ids of the hosts that are silent or are no members any more. */
export function lostAmong(members: readonly MemberRow[]): ReadonlySet<string> {
  return new Set(members.filter(isLost).map(({ host }) => host));
}

/**
 * Counts the VMs of silent hosts, and those of revoked or departed hosts that have a copy elsewhere. Unless this is
 * zero, `status` is not fine and the alert fires.
 */
export function lostDomains(
  members: readonly MemberRow[],
  claims: readonly { host: string; state: string; replicas: readonly unknown[] }[],
): number {
  const byHost = new Map(members.map((member) => [member.host, member]));
  return claims.filter(({ host, state, replicas }) => {
    const member = byHost.get(host);
    if (member === undefined || !isLost(member) || state === "gone") return false;
    return isSilent(member) || replicas.length > 0;
  }).length;
}

function isLost(member: MemberRow): boolean {
  return isSilent(member) || (!member.self && (member.state === "revoked" || member.state === "left"));
}

export function lostHosts({
  members,
  domains,
  isSingleCopy,
}: {
  members: readonly MemberRow[];
  domains: readonly DomainRow[];
  isSingleCopy(domain: string): boolean;
}): StatusProblem[] {
  const there = Map.groupBy(
    domains.filter(({ state }) => state !== "gone"),
    ({ host }) => host,
  );
  const problems = members.filter(isLost).flatMap((member): StatusProblem[] => {
    const all = there.get(member.host) ?? [];
    if (isSilent(member)) return [silent(member, all)];
    // The host was revoked or has left. Do not report its VMs that have no copy and are meant to have none.
    const lost = all.filter(({ id, replicas }) => replicas.length > 0 || !isSingleCopy(id));
    return lost.length === 0 ? [] : [shutOut(member, lost)];
  });
  return problems.toSorted((a, b) => Number(b.isUrgent) - Number(a.isUrgent));
}

function silent(
  { hostName, state, stateSeconds = 0 }: MemberRow,
  domains: readonly DomainRow[],
): StatusProblem {
  const names = domains.map(({ name }) => name);
  const since = state === "dead" ? "" : "at least ";
  const were = names.length === 0 ? "no VM is there" : `${named(names)} ${was(names)} there`;
  const look = `check ${hostName} and its network; \`sojourn members\` shows which hosts cannot reach it`;
  return {
    code: "HOST_SILENT",
    isUrgent: names.length > 0,
    host: hostName,
    says: `${hostName} is silent for ${since}${roughly(stateSeconds)}; ${were}`,
    remedy: [look, ...prospectsOf(domains, `If ${hostName} is lost, `)].join(". "),
    ...about(names),
  };
}

function shutOut({ hostName, state }: MemberRow, domains: readonly DomainRow[]): StatusProblem {
  const names = domains.map(({ name }) => name);
  const went = state === "revoked" ? "was revoked" : "left the cluster";
  return {
    code: "HOST_SILENT",
    isUrgent: domains.some(hasCopy),
    host: hostName,
    says: `${hostName} ${went}; ${named(names)} ${was(names)} there, and no other host has taken over`,
    remedy: domains.some(hasCopy)
      ? prospectsOf(domains, "").join(". ")
      : `${whatIsLeft(domains)}; ${toType`sojourn status --mute ${names.length === 1 ? names[0]! : "VM"}`} ends this reminder`,
    ...about(names),
  };
}

/**
 * Says which VMs fail over automatically, and how to recover the others. `condition` is printed before the recovery
 * advice.
 */
function prospectsOf(domains: readonly DomainRow[], condition: string): string[] {
  const sentences: string[] = [];
  for (const [host, rows] of Map.groupBy(domains, ({ restart }) => restart?.takesOver)) {
    const names = named(rows.map(({ name }) => name));
    if (host === undefined) sentences.push(`${condition}${whatIsLeft(rows)}`);
    else sentences.unshift(`${names} ${rows.length === 1 ? "fails over" : "fail over"} to ${host}`);
  }
  return sentences;
}

/** Returns the command that recovers a VM. It names only one VM, because it is the same for the others. */
function whatIsLeft(domains: readonly DomainRow[]): string {
  const first = domains.find(hasCopy);
  const others = domains.length === 1 ? "" : ", and likewise for each VM that was there";
  if (first !== undefined)
    return `${toType`sojourn recover ${first.name}`} says which host can run it from a replica${others}`;
  return `${toType`sojourn recover ${domains[0]!.name}`} asks the other hosts for a replica${others}; if there is none, ${toType`sojourn restore ${domains[0]!.name} --from FOLDER`} brings it back from a backup`;
}

/** Explains why the VM of a silent member is neither replaced nor given up. */
export function revokeFirst(hostName: string): Refusal {
  return {
    reason: `the VM is on ${hostName}, which does not answer, and may still run it or come back with it`,
    remedy: `bring ${hostName} up. If it is off and lost for good, type ${toType`sojourn revoke ${hostName} --force`}, and run this again`,
  };
}

/** Explains why an excluded host takes no VM for lost: all members refuse it, and so seem to be down. */
export function joinFirst(dataDir: string): Refusal {
  return {
    reason: "the cluster no longer admits this host, and may still run the VM",
    remedy: `run this on a member, or ${joinAgain(dataDir)}. ${STAY_OUT}`,
  };
}

function hasCopy({ replicas }: DomainRow): boolean {
  return replicas.length > 0;
}

function about(names: readonly string[]): Pick<StatusProblem, "domain" | "domains"> {
  if (names.length === 0) return {};
  return { ...(names.length === 1 && { domain: names[0]! }), domains: names.slice(0, NAMED_MAX) };
}

function was(names: readonly string[]): string {
  return names.length === 1 ? "was" : "were";
}
