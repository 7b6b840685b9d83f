/** Reads what the kernel says about this host's network interfaces and IPv4 routes. Changes nothing. */

import { existsSync, readdirSync, readFileSync, readlinkSync } from "node:fs";
import { basename, join } from "node:path";
import { quietly } from "../../protocol/errors.ts";
import { addressText, subnetText } from "../../protocol/networks/subnets.ts";

/** The alias prefix of every interface that Sojourn creates for a network. */
export const ALIAS_BEGINNING = "sojourn network ";

const IFF_UP = 1;
/** The state of a listening socket, and 127.x.x.x or ::1, as /proc/net writes them. */
const LISTENING = { tcp: "0A", udp: "07" };
const LOOPBACK = /^(?:.{6}7F|0{24}01000000)$/;

export type Interface = {
  /** Changes when the interface is deleted and made anew. */
  index: number;
  alias: string;
  address: string;
  mtu: number;
  isUp: boolean;
  /** The bridge of which this interface is a port. */
  master: string | undefined;
  /** The bridge's ports; undefined if the interface is not a bridge. */
  ports: string[] | undefined;
};

/** `router` is absent if the subnet is directly connected. */
export type Route = { interfaceName: string; subnet: string; router?: string };

export const DEFAULT_ROUTE = "0.0.0.0/0";

/** Returns undefined if the host has no such interface. `root`: the folder in which `sys` is. */
export function interfaceCalled(name: string, root = "/"): Interface | undefined {
  const path = (file: string): string => join(root, "sys/class/net", name, file);
  const text = (file: string): string => readFileSync(path(file), "utf8").trim();
  try {
    return {
      index: Number(text("ifindex")),
      alias: text("ifalias"),
      address: text("address"),
      mtu: Number(text("mtu")),
      isUp: (Number(text("flags")) & IFF_UP) !== 0,
      master: existsSync(path("master")) ? basename(readlinkSync(path("master"))) : undefined,
      ports: existsSync(path("brif")) ? readdirSync(path("brif")) : undefined,
    };
  } catch {
    // The interface does not exist, or was deleted meanwhile.
    return undefined;
  }
}

/** Reads one of the interface's files in sysfs, such as `carrier`; undefined if it has none, or is down. */
export function interfaceFact(name: string, file: string): string | undefined {
  return quietly(() => readFileSync(`/sys/class/net/${name}/${file}`, "utf8").trim());
}

/** Returns the MAC address that libvirt and Sojourn give the tap of a guest's card. */
export function tapMacOf(cardMac: string): string {
  return `${cardMac.startsWith("fe") ? "fa" : "fe"}${cardMac.slice(2)}`;
}

/** Whether Sojourn has made the interface for one of the cluster's networks. */
export function isNetworkInterface(name: string, root = "/"): boolean {
  const alias = quietly(() => readFileSync(join(root, "sys/class/net", name, "ifalias"), "utf8"));
  return alias?.startsWith(ALIAS_BEGINNING) ?? false;
}

/** Returns how long spanning tree blocks a new port of the bridge; 0 if it is off, or there is no such bridge. */
export function blockingMs(bridge: string, root = "/"): number {
  const setting = (name: string): number =>
    Number(readFileSync(join(root, "sys/class/net", bridge, "bridge", name), "utf8"));
  try {
    // A port spends one forward delay listening and a second one learning. The delay's unit is 10 ms.
    return setting("stp_state") === 0 ? 0 : 2 * 10 * setting("forward_delay");
  } catch {
    return 0;
  }
}

export function routes(): Route[] {
  const number = (hex: string): number => Buffer.from(hex, "hex").readUInt32LE();
  return rowsOf("/proc/net/route").map(
    ([interfaceName = "", first = "", router = "", , , , , mask = ""]) => ({
      interfaceName,
      subnet: subnetText({ first: number(first), size: 2 ** 32 - number(mask) }),
      ...(number(router) !== 0 && { router: addressText(number(router)) }),
    }),
  );
}

/** Returns a neighbour's MAC address from the ARP cache; undefined if it has no entry. */
export function neighbourMac(address: string, interfaceName: string): string | undefined {
  return neighbours(interfaceName).find((each) => each.address === address)?.mac;
}

/** Returns the complete entries of the ARP cache. */
export function neighbours(interfaceName: string): { address: string; mac: string }[] {
  return rowsOf("/proc/net/arp").flatMap(([address = "", , flags, mac = "", , device]) =>
    device === interfaceName && Number(flags) !== 0 ? [{ address, mac }] : [],
  );
}

/** Returns the ports on which programs of this host listen, unless they do so only on loopback. */
export function listeners(protocol: "tcp" | "udp", root = "/"): { port: number; isWildcard: boolean }[] {
  const rows = [protocol, `${protocol}6`].flatMap(
    (file) => quietly(() => rowsOf(join(root, "proc/net", file))) ?? [],
  );
  return rows.flatMap(([, local = "", , state]) => {
    const [address = "", port = ""] = local.split(":");
    if (state !== LISTENING[protocol] || LOOPBACK.test(address)) return [];
    return [{ port: Number.parseInt(port, 16), isWildcard: /^0+$/.test(address) }];
  });
}

/** Reads a table of the kernel as rows of words, without its heading. */
function rowsOf(path: string): string[][] {
  const [, ...lines] = readFileSync(path, "latin1").trim().split("\n");
  return lines.map((line) => line.trim().split(/\s+/));
}
