/** The control API's methods for the cluster's networks. */

import type { ApiHandlers, NetworkRow } from "../../contract/api.ts";
import { NetworkCommands, type NetworkWish } from "../../control/networks/network-commands.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { hostCalled, hostNameOf } from "../names.ts";
import { networkRow, networkRows } from "./network-rows.ts";

type Methods = "networks" | "create-network" | "attach-network" | "detach-network" | "remove-network";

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
  return {
    networks: () => networkRows(deps),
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
