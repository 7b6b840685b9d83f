/** Predicts a migration's effect on a VM's networks: whether it keeps its address, and the added latency. */

import { toType } from "../../../protocol/command-text.ts";
import { cardsOn, type NetworkView, networksOfHost } from "../../../protocol/networks/records.ts";
import { isExit } from "../../../protocol/networks/roles.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { HostDifference, PlanNetwork } from "../../contract/api.ts";
import { cardNetworksOf } from "../../control/networks/network-usage.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import { absenceOf } from "./network-rows.ts";

const ANSWER_MS = 2_000;

type Domain = Pick<DomainRecord, "name" | "hypervisor" | "config">;

/** A network that the VM uses. `isInLan`: its card is on the host's own LAN bridge, not on Sojourn's bridge. */
type Used = { network: NetworkView; isInLan: boolean };

/** Returns the VM's network problems on that host. A bridge of the same name in another LAN is only a warning. */
export async function networkDifferences(
  deps: ApiDeps,
  domain: Domain,
  host: string,
): Promise<HostDifference[]> {
  const differences = (): HostDifference[] => knownNetworkDifferences(deps, domain, host);
  if (host === deps.self || differences().length === 0) return [];
  // This host's knowledge may be old: the other one may have been updated or attached a moment ago.
  await deps.networks.records.compareWith(host);
  return differences();
}

/** Like `networkDifferences`, but from the hosts' records alone, without a request. */
export function knownNetworkDifferences(deps: ApiDeps, domain: Domain, host: string): HostDifference[] {
  return usedBy(deps, domain).flatMap((used) => lackOf(deps, used, host) ?? []);
}

/** Like `knownNetworkDifferences`, with a warning for each bridge that may be another LAN there. */
export function networkWarnings(deps: ApiDeps, domain: Domain, host: string): HostDifference[] {
  const bridges = onOtherBridges(deps, domain, host).map(({ says }) => ({ text: says, isFatal: false }));
  return [...knownNetworkDifferences(deps, domain, host), ...bridges];
}

/** Says for each bridge of the VM whether it would keep its address there. Call `networkDifferences` first. */
export async function networkOutlook(deps: ApiDeps, domain: Domain, host: string): Promise<PlanNetwork[]> {
  return [...(await onNetworks(deps, domain, host)), ...onOtherBridges(deps, domain, host)];
}

/** Warns of bridges that belong to no network, if the host is probably at another site. */
function onOtherBridges(deps: ApiDeps, domain: Domain, host: string): PlanNetwork[] {
  if (!deps.networks.isBeyondRouter(host)) return [];
  const known = usedBy(deps, domain).flatMap(({ network: { definition, parts } }) => [
    definition.name,
    parts.find((part) => part.host === deps.self)?.lan?.bridge,
  ]);
  const bridges = cardNetworksOf(domain).flatMap((network) => /^bridge:(.+)$/.exec(network)?.[1] ?? []);
  return [...new Set(bridges)]
    .filter((bridge) => !known.includes(bridge))
    .map((bridge) => ({
      network: bridge,
      keepsAddress: false,
      says:
        `it is beyond a router, so its ${bridge} may be another LAN; on a network that ` +
        `${toType`sojourn network create NAME --lan ${bridge}`} makes, ${domain.name} keeps its address`,
    }));
}

function onNetworks(deps: ApiDeps, domain: Domain, host: string): Promise<PlanNetwork[]> {
  return Promise.all(
    usedBy(deps, domain).map(async (used): Promise<PlanNetwork> => {
      const { id, definition, parts } = used.network;
      const network = definition.name;
      if (lackOf(deps, used, host) !== undefined)
        return {
          network,
          keepsAddress: false,
          says: `${domain.name} would not keep its address in ${network}`,
        };
      const keeps = { network, keepsAddress: true, says: `${domain.name} keeps its address in ${network}` };
      const { isThere } = deps.networks.livenessIn(id);
      const exits = parts.filter((part) => isExit(part) && isThere(part.host)).map((part) => part.host);
      if (exits.includes(host)) return keeps;
      if (exits.length === 0)
        return { ...keeps, says: `${keeps.says}, which has no route to other networks now` };
      const { exit, roundTripMs } = await nearestOf(deps, exits, host);
      const through = hostNameOf(deps, exit);
      const says = `${keeps.says}; its traffic goes through ${through}`;
      if (roundTripMs === undefined) return { ...keeps, through, says };
      const detourMs = Math.round(roundTripMs * 10) / 10;
      return {
        ...keeps,
        through,
        detourMs,
        says: `${says}, ${Math.max(1, Math.round(roundTripMs))} ms more`,
      };
    }),
  );
}

function usedBy({ networks, self }: ApiDeps, domain: Domain): Used[] {
  const ours = networksOfHost(networks.all(), self);
  const cards = ours.length === 0 ? [] : cardNetworksOf(domain);
  return ours.flatMap((network): Used[] => {
    const own = network.parts.find(({ host }) => host === self);
    // The card's bridge has the network's name, but does not belong to the network.
    if (own === undefined || own.obstacle !== undefined) return [];
    if (cardsOn(network.definition).some((card) => cards.includes(card)))
      return [{ network, isInLan: false }];
    return own.lan !== undefined && cards.includes(`bridge:${own.lan.bridge}`)
      ? [{ network, isInLan: true }]
      : [];
  });
}

function lackOf(deps: ApiDeps, { network, isInLan }: Used, host: string): HostDifference | undefined {
  const { name } = network.definition;
  const partOf = (wanted: string) => network.parts.find((part) => part.host === wanted);
  const part = partOf(host);
  if (isInLan) {
    const { bridge } = partOf(deps.self)!.lan!;
    if (part?.lan?.bridge === bridge) return undefined;
    const remedy = `${toType`sojourn set VM --nic MAC=${name}`} puts the card on the network`;
    return {
      text: `its bridge ${bridge} is not attached to ${name}, and may be another LAN; ${remedy}`,
      isFatal: false,
    };
  }
  const obstacle = part === undefined ? absenceOf(deps, network, host) : part.obstacle;
  if (obstacle === undefined) return undefined;
  const { reason, remedy, isOtherLan = false } = obstacle;
  const fact = isOtherLan ? `${name} on that host is a different LAN` : `it lacks the network ${name}`;
  return { text: `${fact}: ${reason} (${remedy})`, isFatal: !isOtherLan };
}

/** Returns the gateway or LAN-attached host with the lowest round-trip time, as measured by the given host. */
async function nearestOf(
  { peers, membership, self }: ApiDeps,
  exits: readonly string[],
  host: string,
): Promise<{ exit: string; roundTripMs: number | undefined }> {
  const heard = await peers
    .ask(host)
    .then((asker) => asker.hears(AbortSignal.timeout(ANSWER_MS)))
    .catch(() => []);
  const ways = exits.map((exit) => {
    const ours = exit === self ? membership.view(host)?.rttMs : undefined;
    return { exit, roundTripMs: heard.find((each) => each.host === exit)?.roundTripMs ?? ours };
  });
  return ways.sort((a, b) => (a.roundTripMs ?? Number.MAX_VALUE) - (b.roundTripMs ?? Number.MAX_VALUE))[0]!;
}
