/**
 * Reboots the hosts with systemd, one after the other, while one domain on the first of them cannot start again. No command
 * is typed on a host meanwhile: its units end the domains, and start those that can start.
 */

import { type Check, check } from "../../labs/tour/checks.ts";
import { hasBooted } from "../nested-host.ts";
import { BYSTANDERS } from "./debian-host.ts";
import { makeBroken } from "./guest-domain.ts";
import type { XenCluster } from "./xen-cluster.ts";
import { consolesOf, type XenHost } from "./xen-host.ts";
import type { XenRun } from "./xen-run.ts";

const TIMEOUT_MS = 900_000;

/** `at` is the host of the domains. */
export async function rebootHosts(
  cluster: XenCluster,
  runs: readonly XenRun[],
  { at, say }: { at: string; say: (what: string) => void },
): Promise<Check[]> {
  const place = cluster.host(at);
  if (!place.isDebian) throw new Error(`${at} has no systemd that could reboot it`);
  say(`a VM on ${at} loses its disk`);
  await makeBroken(place);
  await place.must("systemctl start sojourn-domains", { timeoutMs: TIMEOUT_MS });
  const checks: Check[] = [];
  for (const host of [place, ...cluster.hosts.filter((other) => other.isDebian && other !== place)]) {
    const bystanders = host === cluster.hosts[0] ? BYSTANDERS : [];
    checks.push(...(await reboot(host, { runs: host === place ? runs : [], bystanders, say })));
  }
  return checks;
}

type Expected = { runs: readonly XenRun[]; bystanders: readonly string[]; say: (what: string) => void };

async function reboot(host: XenHost, { runs, bystanders, say }: Expected): Promise<Check[]> {
  const { name } = host;
  say(`${name} reboots`);
  for (const { guest } of runs) await host.must(`rm -f ${consolesOf(guest.name)}`);
  await host.reboot();
  say(`${name} has booted, and its units start the VMs`);
  await hasBooted(host);
  for (const run of runs) await run.works(host);
  const saved = await host.must("ls /var/lib/xen/save 2>/dev/null || true");
  const there = (await host.must("xl list | tail -n +3 | cut -d ' ' -f 1 | sort | xargs")).trim();
  const expected = [...bystanders, ...runs.map(({ guest }) => guest.name)].toSorted().join(" ");
  const checks = [
    check(`reboot of ${name}: who runs`, there === expected, there),
    check(`reboot of ${name}: xendomains has saved none of ours`, saved === "", saved),
  ];
  for (const run of runs) {
    const { state } = await host.call("show", { domain: run.guest.name });
    const errors = await run.verify(host);
    checks.push(
      check(`reboot of ${name}: what \`show\` says of ${run.guest.name}`, state === "running", state),
      check(`reboot of ${name}: ${run.guest.name} verifies itself`, errors === 0, `${errors} errors`),
    );
  }
  return checks;
}
