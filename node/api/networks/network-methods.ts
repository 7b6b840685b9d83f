/** The control API's methods for the cluster's networks. */

import type { ApiHandlers, NetworkRow } from "../../contract/api.ts";
import type { networkMethods } from "../../contract/methods/networks.ts";
import { NetworkCommands, type NetworkWish } from "../../control/networks/network-commands.ts";
import { released, reserved } from "../../control/networks/reservation-edits.ts";
import { NodeError } from "../../errors/errors.ts";
import { AnswerCache } from "../answer-cache.ts";
import type { ApiDeps } from "../deps.ts";
import { hostCalled, hostNameOf } from "../names.ts";
import { reachHere } from "./network-reach.ts";
import { networkRow, networkRows } from "./network-rows.ts";

type Methods = keyof typeof networkMethods;

/** A drain asks once for each VM, so the outcome of a tried link is kept for a moment. */
const REACH_KEPT_MS = 3_000;

export function networkHandlers(deps: ApiDeps): Pick<ApiHandlers, Methods> {
  const { networks, self } = deps;
  const commands = new NetworkCommands({ networks, self, nameOf: (host) => hostNameOf(deps, host) });
  const wishOf = ({
    network,
    hosts,
    ...rest
  }: Omit<NetworkWish, "name"> & { network: string }): NetworkWish => ({
    name: network,
    ...rest,
    ...(hosts && { hosts: hosts.map((query) => hostCalled(deps, query).host) }),
  });
  const rowOf = (name: string): NetworkRow => networkRow(deps, commands.called(name));
  const reaches = new AnswerCache(REACH_KEPT_MS, () => performance.now());
  return {
    networks: () => networkRows(deps),
    "network-reach": ({ id }) => reaches.get(id, () => reachHere(deps, id)),
    "reserve-address": async ({ network, domain, ...wish }) => {
      const place = await placeOf(deps, domain);
      if (place === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: domain });
      await commands.reserve(network, (view) => reserved(view, { ...place, ...wish }, networks.all()));
      return rowOf(network);
    },
    "release-address": async ({ network, domain, ...wish }) => {
      // A reservation outlasts its VM.
      const place = (await placeOf(deps, domain)) ?? { name: domain, host: undefined };
      await commands.reserve(network, (view) => released(view, { ...place, ...wish }));
      return rowOf(network);
    },
    "create-network": async (params) => {
      if (params.lan !== undefined && params.subnet !== undefined)
        throw new NodeError("USAGE", {
          reason: "--subnet is for a network without --lan: a LAN has its own addresses",
        });
      await commands.create(wishOf(params));
      return rowOf(params.network);
    },
    "attach-network": async (params) => {
      await commands.attach(wishOf(params));
      return rowOf(params.network);
    },
    "detach-network": async (params) => {
      await commands.detach(wishOf(params));
      return rowOf(params.network);
    },
    "remove-network": async (params) => {
      const { id } = commands.called(params.network);
      await commands.remove(wishOf(params));
      const pending = networks.records.hostsIn(id).map((host) => hostNameOf(deps, host));
      return { name: params.network, pending: pending.sort() };
    },
  };
}

async function placeOf(
  { metadata, placements, self }: ApiDeps,
  query: string,
): Promise<{ name: string; host: string } | undefined> {
  const record = await metadata.domains.find(query);
  if (record?.owner === self) return { name: record.name, host: self };
  const claim = placements.find(query)?.claim;
  return claim && { name: claim.name, host: claim.host };
}
