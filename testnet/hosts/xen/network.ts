/**
 * `--network`: the guests' cards are on a network of the cluster, and only the first host is tied to its LAN. On any
 * other host, a guest reaches that LAN only through a link.
 *
 *   lab's switch ── xenbr0 ── veth ── office ══ link ══ office ── guest
 *                └──────── first host ───────┘         └─ other host ─┘
 */

import { type Check, check } from "../../labs/tour/checks.ts";
import { untilOnHost } from "../nested-host.ts";
import type { XenCluster } from "./xen-cluster.ts";
import type { XenHost } from "./xen-host.ts";

export const NETWORK = "office";
/** The bridge that each host has on the lab's switch. */
export const LAN = "xenbr0";

const TIMEOUT_MS = 180_000;
/** With the headers of IPv6 and ICMP, this makes a packet of 1500 bytes. */
const PING_BYTES = 1452;

/** Resolves when every host has the network's bridge. */
export async function createNetwork({ hosts }: XenCluster): Promise<void> {
  await hosts[0]!.call("create-network", { network: NETWORK, lan: LAN });
  for (const host of hosts) {
    const hasBridge = async (): Promise<boolean> => (await portsOf(host)) !== undefined;
    await untilOnHost(`${host.name} has the bridge ${NETWORK}`, hasBridge, { timeoutMs: TIMEOUT_MS });
  }
}

/** Checks that the guest, which runs on `host`, and the first host's LAN reach each other. */
export async function checkNetwork(cluster: XenCluster, host: XenHost, mac: string): Promise<Check[]> {
  const tied = cluster.hosts[0]!;
  const sinceMs = performance.now();
  let said = "";
  const ping = async (): Promise<boolean> => {
    const answer = await tied.run(`busybox ping6 -c 1 -W 10 -s ${PING_BYTES} -I ${LAN} ${linkLocal(mac)}`);
    said = answer.output;
    return answer.code === 0;
  };
  const answers = await untilOnHost("the guest answers", ping, { timeoutMs: TIMEOUT_MS }).catch(() => false);
  const ports = (await portsOf(host)) ?? [];
  const { beats } = cluster.network.heard.blackout(sinceMs, performance.now(), mac);
  // The tie to a LAN is named `sjn…`, and a link `sj-…`.
  const ways = ports.filter((name) => !name.startsWith("vif"));
  const isRight =
    host === tied
      ? ways.some((name) => name.startsWith("sjn"))
      : ways.every((name) => name.startsWith("sj-"));
  return [
    check("network: only the first host is tied to the LAN", isRight && ways.length > 0, ports.join(" ")),
    check("network: the guest's broadcasts reach the LAN", beats > 0, `${beats} beats`),
    check("network: the guest answers a packet of 1500 bytes from the LAN", answers, said),
  ];
}

/** Returns the ports of the network's bridge; undefined if the host has no such bridge. */
async function portsOf(host: XenHost): Promise<string[] | undefined> {
  const { code, output } = await host.run(`ls /sys/class/net/${NETWORK}/brif`);
  return code === 0 ? output.split(/\s+/).filter((name) => name !== "") : undefined;
}

/** Returns the IPv6 address that Linux derives from a card's MAC address. */
function linkLocal(mac: string): string {
  const [first = "", b, c, d, e, f] = mac.split(":");
  return `fe80::${(Number.parseInt(first, 16) ^ 2).toString(16)}${b}:${c}ff:fe${d}:${e}${f}`;
}
