/**
 * Metrics about the VMs that this host owns. Each VM is reported by one host only, so a sum over all hosts counts
 * nothing twice.
 */

import type { DomainRow, MetricFamily, Protection, Restart } from "../../contract/api.ts";
import { byLabel, gauge } from "../metric-family.ts";

export type MeasuredDomain = DomainRow & {
  hypervisor: string;
  allocatedBytes: number;
  writtenBlocks: number | undefined;
};

const STATES = [
  "running",
  "suspended",
  "incoming",
  "shutoff",
  "crashed",
  "undecided",
  "gone",
  "unknown",
] as const;

export function domainFamilies(domains: readonly MeasuredDomain[]): MetricFamily[] {
  const states = Object.fromEntries(STATES.map((state) => [state, 0]));
  for (const { state } of domains) states[state]! += 1;
  const each = (
    name: string,
    help: string,
    value: (domain: MeasuredDomain) => number | undefined,
  ): MetricFamily =>
    gauge(
      name,
      help,
      domains.map((domain) => [{ domain: domain.name }, value(domain)]),
    );
  return [
    gauge("domains", "VMs of this host", byLabel("state", states)),
    gauge(
      "domains_older",
      "VMs of which this host has an older state than before, and which stay off",
      domains.filter(({ older }) => older !== undefined).length,
    ),
    gauge(
      "domain_info",
      "always 1",
      domains.map(({ name: domain, id, hypervisor }) => [{ domain, id, hypervisor }, 1]),
    ),
    each("domain_running", "1 if it runs", ({ state }) => (state === "running" ? 1 : 0)),
    each("domain_generation", "rises by one with each migration", ({ generation }) => generation),
    each("domain_disk_bytes", "what its disks take on this host", ({ allocatedBytes }) => allocatedBytes),
    each("domain_written_bytes", "distinct blocks written since it came here", ({ writtenBlocks }) =>
      writtenBlocks === undefined ? undefined : writtenBlocks * 4096,
    ),
    each("domain_tracker_trusted", "0: the next migration may compare the whole disk", ({ untrusted }) =>
      untrusted === undefined ? 1 : 0,
    ),
    each("domain_copies", "replicas on other hosts", ({ replicas }) => replicas.length),
    gauge(
      "copy_lacks_bytes",
      "what the replica on that host lacks",
      domains.flatMap(({ name: domain, replicas }) =>
        replicas.map(({ hostName: host, dirtyBlocks }) => {
          return [{ domain, host }, dirtyBlocks === undefined ? undefined : dirtyBlocks * 4096] as const;
        }),
      ),
    ),
    gauge(
      "copy_age_seconds",
      "how old the replica on that host is, if `sojourn protect` keeps it fresh",
      protectedCopies(domains, ({ point }) => point?.ageSeconds),
    ),
    gauge(
      "copy_late",
      "1 if that replica is older than it should be",
      protectedCopies(domains, ({ late }) => (late === undefined ? 0 : 1)),
    ),
    ...restartFamilies(domains),
  ];
}

function restartFamilies(domains: readonly MeasuredDomain[]): MetricFamily[] {
  const each = (name: string, help: string, value: (restart: Restart) => number | undefined): MetricFamily =>
    gauge(
      name,
      help,
      domains.map(({ name: domain, restart }) => [{ domain }, restart && value(restart)]),
    );
  return [
    each(
      "restart_ready",
      "1 if another host would take the VM over now; only with `protect --failover`",
      ({ state }) => (state === "stopped" ? undefined : Number(state === "ready")),
    ),
    each(
      "restart_lease_seconds",
      "how long it may run on without its voters; 0 while it is cut off",
      ({ leaseSeconds }) => leaseSeconds,
    ),
    each(
      "restart_voters_silent",
      "its voters that do not answer",
      ({ voters }) => voters.filter(({ answers }) => answers === false).length,
    ),
  ];
}

function protectedCopies(
  domains: readonly MeasuredDomain[],
  value: (copy: Protection) => number | undefined,
): [{ domain: string; host: string }, number | undefined][] {
  return domains.flatMap(({ name: domain, protection = [] }) =>
    protection.map((copy): [{ domain: string; host: string }, number | undefined] => [
      { domain, host: copy.hostName },
      value(copy),
    ]),
  );
}
