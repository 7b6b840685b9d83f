/** Adds each VM's cards on the cluster's networks, with their addresses, to `list` and `show`. */

import type { ApiHandlers, DomainCard, DomainRow } from "../../contract/api.ts";
import type { ApiDeps } from "../deps.ts";
import { networkRows } from "./network-rows.ts";

type Handlers = Pick<ApiHandlers, "list" | "show">;

export function withCards<All extends Handlers>(deps: ApiDeps, plain: All): All {
  const handlers: Handlers = {
    list: async (params, call) => (await plain.list(params, call)).map(cardAdder(deps)),
    show: async (params, call) => {
      const detail = await plain.show(params, call);
      return cardAdder(deps)(detail);
    },
  };
  return { ...plain, ...handlers };
}

function cardAdder(deps: ApiDeps): <Row extends DomainRow>(row: Row) => Row {
  const byDomain = new Map<string, DomainCard[]>();
  for (const { name: network, guests = [], fixed = [] } of networkRows(deps))
    for (const { name, host, hostName: _, isRunning, address, ...card } of guests) {
      const lease = fixed.find(({ mac }) => mac === card.mac);
      const cards = byDomain.get(`${host} ${name}`) ?? [];
      cards.push({
        network,
        ...card,
        ...(isRunning && address !== undefined && { address }),
        ...(lease && { fixedAddress: lease.address, ports: lease.ports }),
      });
      byDomain.set(`${host} ${name}`, cards);
    }
  return (row) => {
    const cards = byDomain.size === 0 ? undefined : byDomain.get(`${row.host} ${row.name}`);
    return cards === undefined ? row : { ...row, cards };
  };
}
