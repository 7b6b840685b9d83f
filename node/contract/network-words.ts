/** Describes a network in a few words. The command line and the page show the same. */

import type { NetworkLink, NetworkRow } from "./api.ts";

/** Says through which hosts the network's guests reach the outside: "br0 at alpha, or br0 at beta". */
export function exitWords({ subnet, hosts }: NetworkRow): string {
  const exits = hosts.filter(({ role }) => role === "tied" || role === "gateway");
  const alive = exits.filter(({ isAlive }) => isAlive);
  if (subnet !== undefined)
    return `${subnet}, ${alive.length === 0 ? "no gateway" : `gateway ${alive.map(({ hostName }) => hostName).join(" and ")}`}`;
  const ties = exits.map(
    ({ lan, hostName, isAlive }) => `${lan} at ${hostName}${isAlive ? "" : " (silent)"}`,
  );
  return ties.join(", or ") || "no host is tied";
}

export function linkWords({ hostName, state, way, relayedBy }: NetworkLink): string {
  if (state !== "up") return `${hostName} ${state}`;
  if (way !== "relayed") return `${hostName} direct`;
  return `${hostName} relayed${relayedBy === undefined ? "" : ` by ${relayedBy}`}`;
}

/** Returns a sentence for each host that has a problem with the network. */
export function problemWords({ name, hosts }: NetworkRow): string[] {
  return hosts.flatMap(({ hostName, role, lan, problem, remedy, linksDown }) => {
    const lacks =
      role === "none" ? `lacks ${name}` : lan ? `is not tied to ${name}` : `cannot be the gateway of ${name}`;
    return [
      ...(problem === undefined ? [] : [`${hostName} ${lacks}: ${problem}; ${remedy}`]),
      ...(linksDown.length === 0 ? [] : [`${hostName} has no link to ${linksDown.join(", ")} in ${name}`]),
    ];
  });
}
