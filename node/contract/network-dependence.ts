/** Says which networks lose their LAN or their gateway when a host goes down. */

import type { NetworkHost, NetworkRow } from "./api.ts";
import { secondTieRemedy } from "./network-words.ts";

/** `isCutOff`: no other host stands in, so the VMs reach only each other until the host is back. */
export type Dependence = { network: string; isCutOff: boolean; says: string; remedy?: string };

/** Leaves out networks without VMs. `host` and `alsoDown`, the hosts that are down at the same time, are ids. */
export function dependingOn(
  networks: readonly NetworkRow[],
  host: string,
  alsoDown: readonly string[] = [],
): Dependence[] {
  return networks.flatMap(({ name: network, domains, hosts, libvirt }): Dependence[] => {
    const own = hosts.find((each) => each.host === host);
    if (own === undefined || domains === 0) return [];
    const { hostName, role } = own;
    const isAble = (each: NetworkHost): boolean =>
      each !== own &&
      each.isAlive &&
      each.problem === undefined &&
      !each.fault?.isCutOff &&
      !alsoDown.includes(each.host);
    const able = hosts.filter(isAble);
    if (role === "gateway") {
      const fact = `${hostName} is the gateway of ${network}`;
      if (able.length > 0) {
        const says = `${fact}: when another host takes over, the VMs' connections to the outside end`;
        return [{ network, isCutOff: false, says }];
      }
      const says = `${fact}, and no other host can take over`;
      return [{ network, isCutOff: true, says, remedy: "`sojourn network list` says why" }];
    }
    if (role !== "tied" || able.some((each) => each.role === "tied")) return [];
    const says = `Only ${hostName} ties ${network} to its LAN: while ${hostName} is down, the VMs on ${network} reach only each other`;
    const remedy = secondTieRemedy({ name: network, ...(libvirt !== undefined && { libvirt }) });
    return [{ network, isCutOff: true, says, remedy }];
  });
}
