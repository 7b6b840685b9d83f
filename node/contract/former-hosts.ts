/** Tells the hosts that were revoked or have left from the members. The daemon and the page use the same rule. */

import type { MemberRow } from "./api.ts";

export function isFormer({ state }: MemberRow): boolean {
  return state === "revoked" || state === "left";
}

/** Returns the names of revoked and departed hosts, unless a member has the same name. */
export function formerNames(hosts: readonly MemberRow[]): ReadonlySet<string> {
  const names = new Set(hosts.map(({ hostName }) => hostName));
  for (const host of hosts) if (!isFormer(host)) names.delete(host.hostName);
  return names;
}

/** Returns the names of the hosts whose copies would save no VM now: the former hosts, and those that are down. */
export function unusableNames(hosts: readonly MemberRow[]): ReadonlySet<string> {
  const names = new Set(hosts.map(({ hostName }) => hostName));
  for (const { state, hostName } of hosts)
    if (state === "alive" || state === "suspect") names.delete(hostName);
  return names;
}
