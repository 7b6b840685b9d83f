/** Finds failovers that would restart a VM where it has no LAN. */

import { toType } from "../../../protocol/command-text.ts";
import { majorityOf } from "../../../protocol/failover/claim.ts";
import { type NetworkView, networksOfHost } from "../../../protocol/networks/records.ts";
import { secondTieRemedy } from "../../contract/network-words.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import { named } from "../words.ts";

/** `says` follows the names of the VMs. */
export type LanRisk = { says: string; remedy: string };

/** `site`: the hosts that stay with `self` when its site loses the internet. */
export type RiskFacts = {
  self: string;
  name: string;
  voters: readonly string[];
  majority: number;
  site: readonly string[];
  nameOf(host: string): string;
};

/** Returns the risks of those VMs that run here with failover. */
export function lanRisks(
  deps: ApiDeps,
  domains: readonly { id: string; name: string }[],
): (LanRisk & { name: string })[] {
  const { self, networks, failover, membership, reach } = deps;
  const lans = networksOfHost(networks.all(), self).filter(
    ({ definition }) => definition.subnet === undefined,
  );
  if (lans.length === 0) return [];
  const isNear = (host: string): boolean =>
    reach.wayTo(host)?.kind === "direct" && !networks.isBeyondRouter(host);
  const nameOf = (host: string): string => hostNameOf(deps, host);
  let near: string[] | undefined;
  return domains.flatMap(({ id, name }) => {
    const look = failover.look(id);
    if (look?.role !== "holder") return [];
    const { guard } = look.claim;
    const active = membership.active();
    near ??= active.filter(isNear);
    // Nothing is known about the place of a voter that is down.
    const site = [self, ...near, ...guard.voters.filter((voter) => !active.includes(voter))];
    const facts = { self, name, voters: guard.voters, majority: majorityOf(guard), site, nameOf };
    return lans.flatMap((network) => risksOn(network, facts)).map((risk) => ({ ...risk, name }));
  });
}

export function risksOn({ definition, parts }: NetworkView, facts: RiskFacts): LanRisk[] {
  const { self, name, voters, majority, nameOf } = facts;
  const own = parts.find(({ host }) => host === self);
  if (own?.obstacle || !own?.guests?.some((guest) => guest.name === name)) return [];
  const tied = parts.filter(({ lan }) => lan !== undefined).map(({ host }) => host);
  const risks: LanRisk[] = [];
  if (tied.length === 1 && tied[0] === self)
    risks.push({
      says: `would have no LAN after a failover: only ${nameOf(self)} is tied to the LAN of ${definition.name}`,
      remedy: secondTieRemedy(definition),
    });
  if (!tied.some((host) => facts.site.includes(host))) return risks;
  const site = new Set([...facts.site, ...tied]);
  if (voters.filter((voter) => site.has(voter)).length >= majority) return risks;
  // With this host, one witness of the site is a majority of three voters.
  const [witness] = [...site]
    .filter((host) => host !== self)
    .map(nameOf)
    .sort();
  const far = named(
    voters
      .filter((voter) => !site.has(voter))
      .map(nameOf)
      .sort(),
  );
  const choice = toType`sojourn protect ${name} --failover --witness ${witness ?? "HOST"}`;
  risks.push({
    says: `would be suspended, and restarted away from the LAN of ${definition.name}, if that site lost only its internet: the voters ${far} are outside it`,
    remedy: `${witness === undefined ? "add any small computer of that site to the cluster; " : ""}${choice} gives the site the majority`,
  });
  return risks;
}
