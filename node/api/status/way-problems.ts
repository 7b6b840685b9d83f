/** Finds the problems of hosts behind NAT, for `status`. */

import type { StatusProblem } from "../../contract/api.ts";
import { NAMED_MAX } from "../failover/lost-hosts.ts";
import { singleRelayText } from "../ways/single-relays.ts";
import type { WeakWaysOfHost } from "../ways/weak-ways.ts";
import { named } from "../words.ts";

type Facts = { hostName: string; portsProblem?: string | undefined; weakWays?: readonly WeakWaysOfHost[] };

const OPEN_PORTS =
  "forward TCP 4701 and 4702 to one of them and set its control.announce and data.announce, or set router.openPorts there";
const REMEDIES: ReadonlyMap<string, string> = new Map([
  ["not-carried", `check relay.carries and relay.bytesPerMonthMax on the relay; or ${OPEN_PORTS}`],
  ["unreachable", `check the firewalls between them; behind NAT, ${OPEN_PORTS}`],
]);

/** Reports pairs of live hosts with no route for a migration. Lists each pair once, even if both report it. */
export function missingWays({ weakWays = [] }: Facts): StatusProblem[] {
  const told = new Set<string>();
  return weakWays.flatMap(({ hostName: from, missing }) => {
    const fresh = missing.filter(({ hostName: to }) => !told.has(JSON.stringify([to, from])));
    for (const { hostName: to } of fresh) told.add(JSON.stringify([from, to]));
    return [...Map.groupBy(fresh, ({ reason }) => reason)].map(
      ([reason, all]): StatusProblem => ({
        code: "NO_WAY",
        isUrgent: true,
        host: from,
        says: `There is no route from ${from} to ${named(all.map(({ hostName }) => hostName))} for migrations and replicas: ${reason}`,
        remedy: REMEDIES.get(all[0]!.obstacle) ?? OPEN_PORTS,
      }),
    );
  });
}

export function singleRelayRisks({ weakWays = [] }: Facts): StatusProblem[] {
  return weakWays.flatMap(({ hostName, singleRelays }) =>
    singleRelays.map(
      ({ relayName, domains }): StatusProblem => ({
        code: "RESTART_NEEDS_RELAY",
        isUrgent: false,
        host: relayName,
        ...(domains.length === 1 && { domain: domains[0]! }),
        domains: domains.slice(0, NAMED_MAX),
        ...singleRelayText({ hostName, relayName, domains }),
      }),
    ),
  );
}

export function closedPorts({ hostName, portsProblem }: Facts): StatusProblem[] {
  if (portsProblem === undefined) return [];
  return [
    {
      code: "PORTS_NOT_OPENED",
      isUrgent: false,
      host: hostName,
      says: `${hostName} cannot open its ports in its router: ${portsProblem}`,
      remedy:
        "allow UPnP in the router, or forward the two ports by hand; if another member is reachable from outside, remove router.openPorts from config.json",
    },
  ];
}
