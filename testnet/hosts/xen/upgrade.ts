/**
 * Upgrades the hosts one after the other, as `docs/guides/xen.md` tells an administrator to: the domains move away from a
 * host, which gets the package and reboots. The domains run all the time.
 */

import { type Check, check } from "../../labs/tour/checks.ts";
import { hasBooted } from "../nested-host.ts";
import { INSTALL } from "./debian-host.ts";
import type { XenCluster } from "./xen-cluster.ts";
import type { XenHost } from "./xen-host.ts";

const TIMEOUT_MS = 1_800_000;

/** Returns the name of the host where the domains are at the end. */
export async function upgradeHosts(
  cluster: XenCluster,
  { domains, at, say }: { domains: readonly string[]; at: string; say: (what: string) => void },
): Promise<{ at: string; checks: Check[] }> {
  const checks: Check[] = [];
  let place = cluster.host(at);
  for (const host of cluster.hosts.filter(({ isDebian }) => isDebian)) {
    if (host === place) {
      const refuge = cluster.hosts.find((other) => other !== host)!;
      say(`${host.name} is drained to ${refuge.name}`);
      const said = await host.must(`sojourn drain --to ${refuge.name}`, { timeoutMs: TIMEOUT_MS });
      const there = await refuge.must("xl list");
      for (const name of domains)
        checks.push(check(`upgrade: ${name} has left ${host.name}`, there.includes(`\n${name} `), said));
      place = refuge;
    }
    checks.push(await upgrade(host, say));
  }
  return { at: place.name, checks };
}

async function upgrade(host: XenHost, say: (what: string) => void): Promise<Check> {
  say(`${host.name} gets the package again, and reboots`);
  await host.must(INSTALL, { timeoutMs: TIMEOUT_MS });
  await host.reboot();
  await hasBooted(host);
  const { code, output } = await host.run("sojourn doctor", { timeoutMs: TIMEOUT_MS });
  return check(`upgrade: what \`doctor\` says on ${host.name}`, code === 0, output);
}
