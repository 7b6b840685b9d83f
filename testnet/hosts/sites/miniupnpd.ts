/** Runs a real miniupnpd, the UPnP service of most home routers, on a site's router. */

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { until } from "../../harness/waiting.ts";
import type { Sites } from "./sites.ts";

const PLACES = [join(import.meta.dirname, "../../../.cache/miniupnpd"), "/"];
const PORT = 5000;

/** The chains in which miniupnpd keeps its rules. They start empty, as after a router's restart. */
const CHAINS = `
  table inet filter
  delete table inet filter
  table inet filter {
    chain miniupnpd {}
    chain prerouting_miniupnpd {}
    chain postrouting_miniupnpd {}
    chain before { type nat hook prerouting priority -101; jump prerouting_miniupnpd; }
  }
`;

/** Returns the path of the program; undefined if it is neither installed nor unpacked, as `.ci/steps.sh` does. */
export function miniupnpdPath(): string | undefined {
  return PLACES.map((root) => join(root, "usr/sbin/miniupnpd")).find(existsSync);
}

export type MiniupnpdOptions = {
  /** The folder for its files. */
  folder: string;
  /** The version of UPnP's Internet Gateway Device that it offers. */
  version: 1 | 2;
  /** If true, the router answers, but opens no port. */
  refuses?: boolean;
};

/** Starts the service. Returns a function that ends it, as a power cut would. */
export async function startMiniupnpd(
  sites: Sites,
  site: string,
  { folder, version, refuses = false }: MiniupnpdOptions,
): Promise<() => Promise<void>> {
  const router = `router-${site}`;
  const file = join(folder, `miniupnpd-${site}`);
  const settings = [
    "ext_ifname=wan",
    "listening_ip=lan",
    `http_port=${PORT}`,
    "secure_mode=yes",
    "ipv6_disable=yes",
    "enable_natpmp=no",
    `force_igd_desc_v1=${version === 1 ? "yes" : "no"}`,
    "uuid=00000000-0000-4000-8000-000000000001",
    `${refuses ? "deny" : "allow"} 1024-65535 192.168.1.0/24 1024-65535`,
  ];
  writeFileSync(`${file}.conf`, `${settings.join("\n")}\n`);
  sites.run(router, ["nft", "-f", "-"], CHAINS);
  const [command = "", ...args] = sites.within(router);
  const line = [...args, miniupnpdPath()!, "-d", "-f", `${file}.conf`, "-P", `${file}.pid`];
  const child: ChildProcess = spawn(command, line, { stdio: "ignore" });
  await until("miniupnpd listens", () => sites.run(router, ["ss", "-Hlun", "sport = 1900"]) || undefined);
  return async () => {
    const exited = once(child, "exit");
    child.kill("SIGKILL");
    await exited;
  };
}

/** Returns the ports that the service has opened, each as `4701 192.168.1.11:4701`, sorted. */
export function openedPorts(sites: Sites, site: string): string[] {
  const chain = sites.run(`router-${site}`, [
    "nft",
    "list",
    "chain",
    "inet",
    "filter",
    "prerouting_miniupnpd",
  ]);
  return [...chain.matchAll(/dport (\d+) .*dnat ip to (\S+)/g)].map(([, port, to]) => `${port} ${to}`).sort();
}
