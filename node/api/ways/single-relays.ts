/** Finds relays that are single points of failure: without one, a VM loses its quorum and is suspended. */

import { toType } from "../../../protocol/command-text.ts";
import { majorityOf } from "../../../protocol/failover/claim.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import { named } from "../words.ts";
import type { WayDeps } from "./way-rows.ts";

type Deps = WayDeps & Pick<ApiDeps, "failover">;

/** Returns the names of the relays that each VM's quorum depends on. Only local VMs with failover have any. */
export async function singleRelays(deps: Deps, domains: readonly string[]): Promise<Map<string, string[]>> {
  const guards = domains.flatMap((domain) => {
    const look = deps.failover.look(domain);
    return look?.role === "holder" ? [{ domain, guard: look.claim.guard }] : [];
  });
  const voters = [...new Set(guards.flatMap(({ guard }) => guard.voters))];
  const needs = new Map(
    await Promise.all(voters.map(async (voter) => [voter, await onlyRelayTo(deps, voter)] as const)),
  );
  return new Map(
    guards.map(({ domain, guard }) => {
      const relays = new Set(guard.voters.flatMap((voter) => needs.get(voter) ?? []));
      const isFatal = (relay: string): boolean =>
        guard.voters.filter((voter) => voter !== relay && needs.get(voter) !== relay).length <
        majorityOf(guard);
      return [domain, [...relays].filter(isFatal).map((relay) => hostNameOf(deps, relay))];
    }),
  );
}

/** Returns the only relay that reaches the host; undefined if no relay is needed or there are several. */
export async function onlyRelayTo({ reach }: Deps, host: string): Promise<string | undefined> {
  const way = reach.wayTo(host);
  if (way?.kind !== "relayed") return undefined;
  return (await reach.relaysTo(host)).every((relay) => relay === way.relay) ? way.relay : undefined;
}

export type SingleRelay = { hostName: string; relayName: string; domains: readonly string[] };

export function singleRelayText({ hostName, relayName, domains }: SingleRelay): {
  says: string;
  remedy: string;
} {
  const witness = toType`sojourn protect ${domains[0] ?? "VM"} --failover --witness HOST`;
  return {
    says: `The loss of ${relayName} alone would suspend ${named(domains)}: ${hostName} reaches a majority of the voters only through that relay`,
    remedy: `make a second member reachable from outside (forward TCP 4701 and 4702 to it), or choose a voter that ${hostName} reaches without ${relayName}: ${witness}`,
  };
}
