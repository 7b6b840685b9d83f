/** Finds out whether this host's own firewall closes the daemon's ports. Only root can read the rules. */

import { existsSync } from "node:fs";
import { networkInterfaces } from "node:os";
import { join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import type { NodeConfig } from "../../config/config.ts";
import { FIREWALL_PORTS, UFW_PROFILE } from "../../config/firewall-files.ts";
import { isLoopback, parseListen } from "../../config/listen.ts";
import { DEFAULT_ROUTE, routes } from "../../system/interfaces.ts";
import { type Finding, type Run, run } from "./finding.ts";
import { closedTo, type Filter, filtersOf, type Packet } from "./firewall.ts";

type Probes = { run: Run; root: string };
type Closed = { ports: readonly number[]; from: string };

export async function examineClosedPorts(
  { control, data }: Pick<NodeConfig, "control" | "data">,
  probes: Probes = { run, root: "/" },
): Promise<(Finding & { costs: string; remedy: string })[]> {
  const packets = [control.listen, data.listen].flatMap(packetsTo);
  const filters = packets.length === 0 ? [] : await filtersOf(probes.run);
  const findings = filters.flatMap((filter) => {
    const dropped = packets.filter((packet) => closedTo([packet], [filter]).length > 0);
    return [...Map.groupBy(dropped, ({ from = "" }) => from)].map(async ([from, ofInterface]) => {
      const ports = ofInterface.map(({ port }) => port);
      return {
        what: "ports",
        state: "limited" as const,
        found: `the firewall closes TCP ${ports.length > 1 ? "ports" : "port"} ${ports.join(" and ")} to the network of ${from}`,
        costs: "hosts there cannot connect to this one, so joins and migrations may fail",
        remedy: await howToOpen(filter, { ports, from }, probes),
      };
    });
  });
  return Promise.all(findings);
}

/**
 * Returns the first packet of a neighbour's connection. A daemon that listens on all addresses is looked at from the
 * default route's interface: bridges of guests and containers are often closed on purpose.
 */
function packetsTo(listen: string): Packet[] {
  const address = parseListen(listen)!;
  if (isLoopback(address) || address.port === 0) return [];
  const own = Object.entries(networkInterfaces()).flatMap(([from, addresses = []]) =>
    addresses
      .filter(({ family, internal }) => family === "IPv4" && !internal)
      .map((each) => ({ from, source: each.address })),
  );
  const outward = routes().find(({ subnet }) => subnet === DEFAULT_ROUTE)?.interfaceName;
  const way = ["0.0.0.0", "::"].includes(address.host)
    ? (own.find(({ from }) => from === outward) ?? own[0])
    : own.find(({ source }) => source === address.host);
  return way === undefined ? [] : [{ hook: "input", protocol: "tcp", port: address.port, ...way }];
}

async function howToOpen(filter: Filter, { ports, from }: Closed, { run, root }: Probes): Promise<string> {
  const { table, name, chains } = filter;
  const hasProfile = ports.join() === FIREWALL_PORTS.join() && existsSync(join(root, UFW_PROFILE));
  if (table?.[1] === "firewalld" || chains.has("INPUT_ZONES")) {
    // This fails for an interface in the default zone.
    const zone = (await run("firewall-cmd", [`--get-zone-of-interface=${from}`]))?.trim();
    const options = [...(zone ? [`--zone=${zone}`] : []), ...ports.map((port) => `--add-port=${port}/tcp`)];
    // No service name here: firewalld learns a new one only by a reload, which drops all rules that are not permanent.
    return `${toType`firewall-cmd ${options}`} and ${toType`firewall-cmd --permanent ${options}`}`;
  }
  if (chains.has("ufw-user-input"))
    return toType`ufw allow ${hasProfile ? "Sojourn" : `${ports.join()}/tcp`}`;
  const command =
    table === undefined
      ? toType`iptables -I INPUT -p tcp -m multiport --dports ${ports.join()} -j ACCEPT`
      : toType`nft insert rule ${table} ${name} tcp dport ${`{ ${ports.join(", ")} }`} accept`;
  return `${command}, and the same in the firewall's settings`;
}
