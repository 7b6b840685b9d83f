/** Finds the problems of hosts behind NAT, for `status`. */

import type { Want } from "../../contract/api.ts";

type Facts = { hostName: string; portsProblem?: string | undefined };

export function closedPorts({ hostName, portsProblem }: Facts): Want[] {
  if (portsProblem === undefined) return [];
  return [
    {
      code: "PORTS_NOT_OPENED",
      isUrgent: false,
      host: hostName,
      says: `${hostName} cannot open its ports in its router: ${portsProblem}`,
      remedy:
        "allow UPnP in the router, or forward the two ports by hand; if another member can be dialled, remove router.openPorts from config.json",
    },
  ];
}
