/** Describes the route to another host: direct, by NAT hole punching, or through a relay. */

import type { Way } from "../../contract/api.ts";
import { formatSize } from "../../system/sizes.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import { named } from "../words.ts";

export type WayDeps = Pick<ApiDeps, "self" | "hostName" | "peers" | "membership" | "reach">;

/** Returns the route of control messages to the host; undefined if none was needed yet or the host is not alive. */
export function wayTo(deps: WayDeps, host: string): Way | undefined {
  const way = deps.reach.wayTo(host);
  if (way === undefined || deps.membership.statusOf(host) !== "alive") return undefined;
  switch (way.kind) {
    case "direct":
      return { kind: "direct", says: "direct" };
    case "punched":
      return { kind: "punched", says: "direct, punched through NAT" };
    case "relayed":
      return relayedBy(hostNameOf(deps, way.relay));
    case "none":
      return { kind: "none", says: `none: ${way.reason}` };
  }
}

/** Returns the route that disk and memory data would take. For a relayed route, fetches the relay's limits. */
export async function dataWayTo(deps: WayDeps, host: string): Promise<Way | undefined> {
  const { reach } = deps;
  const way = reach.wayTo(host);
  if (way?.kind !== "relayed") return wayTo(deps, host);
  const relays = [...new Set([way.relay, ...(await reach.relaysTo(host))])];
  const terms = await Promise.all(relays.map((relay) => reach.termsOf(relay)));
  const index = terms.findIndex((each) => each?.carriesData);
  if (index >= 0) return relayedBy(hostNameOf(deps, relays[index]!), terms[index]!.bytesPerSecondMax);
  // Assume that a relay which has not answered allows disk and memory data.
  if (terms.includes(undefined)) return wayTo(deps, host);
  const names = named(relays.map((relay) => hostNameOf(deps, relay)));
  return {
    kind: "none",
    says: `none: ${names} ${relays.length === 1 ? "relays" : "relay"} no disk data now`,
  };
}

function relayedBy(relayName: string, bytesPerSecondMax?: number): Way {
  const says = `relayed by ${relayName}`;
  if (bytesPerSecondMax === undefined) return { kind: "relayed", says, relayName };
  const limit = `at most ${formatSize(bytesPerSecondMax)}/s`;
  return { kind: "relayed", says: `${says}, ${limit}`, relayName, bytesPerSecondMax };
}
