/** Predicts a migration's effect on a VM's networks: whether it keeps its address, and the added latency. */

import { toType } from "../../../protocol/command-text.ts";
import {
  cardsOn,
  type NetworkView,
  networksOfHost,
  type Obstacle,
} from "../../../protocol/networks/records.ts";
import { hindranceOf, isExit, mayBeGateway, needsLinks } from "../../../protocol/networks/roles.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { HostDifference, PlanNetwork } from "../../contract/api.ts";
import { isolation } from "../../control/networks/guest-faults.ts";
import { cardNetworksOf, validCardsOf } from "../../control/networks/network-usage.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import { cutOffAt } from "./guest-rows.ts";
import { whyUnlinkable } from "./network-reach.ts";
import { absenceOf, sightOf } from "./network-rows.ts";

const ANSWER_MS = 2_000;

type Domain = Pick<DomainRecord, "name" | "hypervisor" | "config">;

/** A network that the VM uses. `isInLan`: its card is on the host's own LAN bridge, not on Sojourn's bridge. */
type Used = { network: NetworkView; isInLan: boolean };
type Move = Used & { domain: Domain; host: string };

/** Returns the VM's network problems on that host. A bridge of the same name in another LAN is only a warning. */
export async function networkDifferences(
  deps: ApiDeps,
  domain: Domain,
  host: string,
): Promise<HostDifference[]> {
  if (host === deps.self) return [];
  // This host's knowledge may be old: the other one may have been updated or attached a moment ago.
  if (knownNetworkDifferences(deps, domain, host).length > 0) await deps.networks.records.compareWith(host);
  const differences = usedBy(deps, domain).map(async (used) => {
    const move = { ...used, domain, host };
    return lackOf(deps, used, host) ?? differencesOn(deps, move, await triedCutOff(deps, move));
  });
  return (await Promise.all(differences)).flat();
}

/** Like `networkDifferences`, but from the hosts' records alone, without a request. */
export function knownNetworkDifferences(deps: ApiDeps, domain: Domain, host: string): HostDifference[] {
  return usedBy(deps, domain).flatMap((used) => {
    const move = { ...used, domain, host };
    return lackOf(deps, used, host) ?? differencesOn(deps, move, knownCutOff(deps, move));
  });
}

/** Like `knownNetworkDifferences`, with a warning for each bridge that may be another LAN there. */
export function networkWarnings(deps: ApiDeps, domain: Domain, host: string): HostDifference[] {
  const bridges = onOtherBridges(deps, domain, host).map(({ says }) => ({ text: says, isFatal: false }));
  return [...knownNetworkDifferences(deps, domain, host), ...bridges];
}

function differencesOn(deps: ApiDeps, move: Move, cutOff: Obstacle | undefined): HostDifference[] {
  const { network, domain, host } = move;
  const { name } = network.definition;
  const [here, there] = [deps.self, host].map(
    (wanted) => network.parts.find((part) => part.host === wanted)!,
  );
  const differences: HostDifference[] = [];
  if (cutOff !== undefined) {
    // A VM that is off, or is cut off here too, loses nothing.
    const isOff = here!.guests
      ?.filter((guest) => guest.name === domain.name)
      .every(({ isRunning }) => !isRunning);
    const isFatal = !isOff && knownCutOff(deps, { ...move, host: deps.self }) === undefined;
    differences.push({ text: `${cutOffWords(domain, name)}: ${cutOff.reason} (${cutOff.remedy})`, isFatal });
  }
  const { mtu } = there!;
  if (mtu !== undefined && mtu < (here!.mtu ?? 0)) {
    const remedy = "give the LAN's bridge the same MTU on all tied hosts";
    const text = `${name} has the MTU ${mtu} there, and ${here!.mtu} here, so larger frames get lost (${remedy})`;
    differences.push({ text, isFatal: false });
  }
  return differences;
}

function cutOffWords({ name }: Domain, network: string): string {
  return `${name} would be cut off in ${network}`;
}

/** Returns why the VM would be cut off on that host, as far as the records say. */
function knownCutOff(deps: ApiDeps, move: Move): Obstacle | undefined {
  const { network, isInLan, domain, host } = move;
  const part = network.parts.find((each) => each.host === host)!;
  if (isInLan) return part.exitFault?.isTotal ? part.exitFault : undefined;
  if (takesGateway(deps, move)) return undefined;
  const card = validCardsOf(domain).find(
    (each) => each.isolated && cardsOn(network.definition).includes(each.network),
  );
  if (card?.isolated && !isExit(part)) return isolation(card.mac, card.isolated);
  return cutOffAt(network, part, sightOf(deps, network));
}

/** Like `knownCutOff`, but also lets that host try to make its link. */
async function triedCutOff(deps: ApiDeps, move: Move): Promise<Obstacle | undefined> {
  const known = knownCutOff(deps, move);
  if (known !== undefined || move.isInLan || takesGateway(deps, move)) return known;
  const reason = await whyUnlinkable(deps, move.network, move.host);
  const remedy =
    "start that host's daemon, let a relay carry data, or forward TCP 4701 and 4702 to one of the two hosts";
  return reason === undefined ? undefined : { reason, remedy };
}

/** Whether the gateway would follow the VM: no other host has a reason to be the gateway then. */
function takesGateway(deps: ApiDeps, { network, domain, host }: Move): boolean {
  if (network.definition.subnet === undefined || host === deps.self) return false;
  const { isThere } = sightOf(deps, network);
  return network.parts.every((part) => {
    if (part.host === host) return hindranceOf(part) === undefined;
    if (!isThere(part.host) || hindranceOf(part) !== undefined) return true;
    const guests = part.guests?.filter(({ name }) => part.host !== deps.self || name !== domain.name);
    return guests === undefined ? !needsLinks(part) : !mayBeGateway({ ...part, guests });
  });
}

/** Says for each bridge of the VM whether it would keep its address there. `differences` are that host's. */
export async function networkOutlook(
  deps: ApiDeps,
  domain: Domain,
  { host, differences }: { host: string; differences: readonly HostDifference[] },
): Promise<PlanNetwork[]> {
  const outlooks = (await onNetworks(deps, domain, host)).map((outlook) => {
    const { network } = outlook;
    const says = cutOffWords(domain, network);
    return differences.some(({ text }) => text.startsWith(`${says}:`))
      ? { network, keepsAddress: false, says }
      : outlook;
  });
  return [...outlooks, ...onOtherBridges(deps, domain, host)];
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
      const { definition, parts } = used.network;
      const network = definition.name;
      if (lackOf(deps, used, host) !== undefined)
        return {
          network,
          keepsAddress: false,
          says: `${domain.name} would not keep its address in ${network}`,
        };
      const keeps = { network, keepsAddress: true, says: `${domain.name} keeps its address in ${network}` };
      const { isThere } = sightOf(deps, used.network);
      const exits = parts.filter((part) => isExit(part) && isThere(part.host)).map((part) => part.host);
      if (exits.includes(host)) return keeps;
      if (takesGateway(deps, { ...used, domain, host }))
        return {
          ...keeps,
          says: `${keeps.says}; the gateway follows it, so its connections to the outside end`,
        };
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
    .then((asker) => asker.ask("hears", {}, AbortSignal.timeout(ANSWER_MS)))
    .catch(() => []);
  const ways = exits.map((exit) => {
    const ours = exit === self ? membership.view(host)?.rttMs : undefined;
    return { exit, roundTripMs: heard.find((each) => each.host === exit)?.roundTripMs ?? ours };
  });
  return ways.sort((a, b) => (a.roundTripMs ?? Number.MAX_VALUE) - (b.roundTripMs ?? Number.MAX_VALUE))[0]!;
}
