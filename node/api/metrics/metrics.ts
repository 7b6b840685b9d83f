/** Collects this host's metrics for a monitoring system, at the time when they are requested. */

import { PROTOCOL_VERSION } from "../../../protocol/limits.ts";
import { unlessHanging } from "../../../storage/files/hanging-disks.ts";
import { occupiedBytesLater } from "../../../storage/files/path-size.ts";
import type { MemberRow, MetricFamily } from "../../contract/api.ts";
import { offenceCounts } from "../../control/peers/offence-log.ts";
import { type ProcessUsage, processUsage } from "../../system/process-usage.ts";
import { VERSION } from "../../version.ts";
import { listedMembers, memberRows } from "../cluster/member-rows.ts";
import type { ApiDeps } from "../deps.ts";
import { reportsOf, type SeenDomain } from "../domains/domain-reports.ts";
import { domainRow } from "../domains/domain-rows.ts";
import type { FailoverNotices } from "../failover/failover-notices.ts";
import { lostDomains } from "../failover/lost-hosts.ts";
import type { ClusterHealth } from "../health/cluster-health.ts";
import { lateCopies } from "../health/late-replicas.ts";
import { byLabel, counter, gauge } from "../metric-family.ts";
import { newestMigrations } from "../migrations/migration-rows.ts";
import { networkFamilies } from "../networks/network-metrics.ts";
import type { TriedCopies } from "../trials/tried-copies.ts";
import { domainFamilies, type MeasuredDomain } from "./domain-metrics.ts";
import { takeoverFamilies } from "./failover-metrics.ts";
import { MigrationCounts } from "./migration-counts.ts";

const DOMAINS_MAX = 2000;
const PEERS_MAX = 64;

type Sources = { tried: TriedCopies; health: ClusterHealth; failovers: FailoverNotices };

export class Metrics {
  readonly #deps: ApiDeps;
  readonly #tried: TriedCopies;
  readonly #health: ClusterHealth;
  readonly #failovers: FailoverNotices;
  readonly #migrations: MigrationCounts;

  constructor(deps: ApiDeps, { tried, health, failovers }: Sources) {
    this.#health = health;
    this.#failovers = failovers;
    this.#deps = deps;
    this.#tried = tried;
    this.#migrations = new MigrationCounts(deps.migrations, deps);
  }

  async families(): Promise<MetricFamily[]> {
    const { metadata, self, placements } = this.#deps;
    const own = (await metadata.domains.list()).filter(({ owner }) => owner === self);
    const domains: MeasuredDomain[] = [];
    for (const seen of await reportsOf(this.#deps, own.slice(0, DOMAINS_MAX))) {
      domains.push(await this.#measure(seen));
    }
    const running = newestMigrations(this.#deps, own).filter(
      ({ endedAt, fromName }) => endedAt === undefined && fromName === this.#deps.hostName,
    );
    const members = listedMembers(this.#deps, await memberRows(this.#deps));
    const peers = members.filter((member) => !member.self && member.state !== "revoked");
    const views = placements.views();
    return [
      ...(await this.#daemon()),
      ...clusterFamilies(members),
      gauge("domains_seen", "VMs that this host knows of, wherever they are", views.length),
      gauge(
        "domain_conflicts",
        "VMs that two hosts claim",
        views.filter(({ others }) => others.length > 0).length,
      ),
      gauge(
        "domains_lost",
        "VMs whose host is silent or revoked, and that no other host has taken over",
        lostDomains(
          members,
          views.map(({ claim }) => claim),
        ),
      ),
      counter("offences", "what members sent and should not have", byLabel("kind", offenceCounts())),
      ...this.#links(peers),
      ...relayFamilies(this.#deps.reach.usage),
      ...networkFamilies(this.#deps),
      ...domainFamilies(domains),
      await this.#lateReplicas(domains, members),
      ...(await takeoverFamilies(this.#deps, { domains, tried: this.#tried, failovers: this.#failovers })),
      ...this.#migrations.families(running),
      gauge(
        "series_omitted",
        "VMs and peers that are left out, because there are too many",
        Math.max(0, own.length - DOMAINS_MAX) + Math.max(0, peers.length - PEERS_MAX),
      ),
    ];
  }

  async #lateReplicas(
    domains: readonly MeasuredDomain[],
    members: readonly MemberRow[],
  ): Promise<MetricFamily> {
    const { wants } = await this.#health.forStatus();
    const late = [...lateCopies({ domains, members }), ...wants.filter(({ code }) => code === "COPY_LATE")];
    const urgent = late.filter(({ isUrgent }) => isUrgent).length;
    return gauge(
      "replicas_late",
      "late replicas in the whole cluster; urgent if their points fail and their VM has failover",
      byLabel("urgent", { true: urgent, false: late.length - urgent }),
    );
  }

  async #daemon(): Promise<MetricFamily[]> {
    const { data, dataRestarts, startedAtMs, space } = this.#deps;
    const usages: Record<string, ProcessUsage | undefined> = {
      control: processUsage(),
      data: await data()
        .status.usage()
        .catch(() => undefined),
    };
    const each = (value: (usage: ProcessUsage) => number | undefined) =>
      Object.entries(usages).map(([process, usage]) => [{ process }, usage && value(usage)] as const);
    return [
      gauge("build_info", "always 1", [[{ version: VERSION, protocol: String(PROTOCOL_VERSION) }, 1]]),
      gauge("start_time_seconds", "when the daemon began, Unix time", startedAtMs / 1000),
      gauge(
        "process_resident_memory_bytes",
        "memory of the daemon",
        each(({ residentBytes }) => residentBytes),
      ),
      counter(
        "process_cpu_seconds",
        "processor time of the daemon",
        each(({ cpuSeconds }) => cpuSeconds),
      ),
      gauge(
        "event_loop_delay_seconds",
        "99th percentile since the last question",
        each(({ eventLoopDelaySeconds }) => eventLoopDelaySeconds),
      ),
      counter(
        "data_process_restarts",
        "how often the data process died and was started again",
        dataRestarts(),
      ),
      gauge("disk_free_bytes", "where new disks and replicas go", await space.freeBytes()),
    ];
  }

  #links(peers: readonly MemberRow[]): MetricFamily[] {
    const { rates } = this.#migrations;
    // The metrics can show only some of the hosts. Put the hosts first to which VMs have migrated from here.
    const shown = peers.toSorted((a, b) => Number(rates.has(b.hostName)) - Number(rates.has(a.hostName)));
    const named = shown.slice(0, PEERS_MAX).map((peer) => ({ ...peer, labels: { peer: peer.hostName } }));
    return [
      gauge(
        "link_round_trip_seconds",
        "round trip to the host",
        named.map(({ labels, roundTripMs }) => [
          labels,
          roundTripMs === undefined ? undefined : roundTripMs / 1000,
        ]),
      ),
      gauge(
        "link_bytes_per_second",
        "rate of the last migration to the host",
        named.map(({ labels, hostName }) => [labels, rates.get(hostName)]),
      ),
    ];
  }

  async #measure(seen: SeenDomain): Promise<MeasuredDomain> {
    const { record, writtenBlocks } = seen;
    const files = await this.#deps.metadata.vbds.list(record.id);
    let allocatedBytes = 0;
    for (const { path } of files) allocatedBytes += await occupied(path);
    const row = domainRow(this.#deps, seen);
    return { ...row, hypervisor: record.hypervisor, allocatedBytes, writtenBlocks };
  }
}

async function occupied(path: string): Promise<number> {
  return (await unlessHanging(path, () => occupiedBytesLater(path)).catch(() => undefined)) ?? 0;
}

function relayFamilies({ totals, monthBytes }: ApiDeps["reach"]["usage"]): MetricFamily[] {
  return [
    counter("relayed_bytes", "what this host has relayed between other hosts", byLabel("traffic", totals)),
    gauge(
      "relayed_month_bytes",
      "the same in this calendar month, also before the daemon's start",
      monthBytes,
    ),
  ];
}

const STATES = ["alive", "suspect", "dead", "left", "unknown", "revoked"] as const;

function clusterFamilies(members: readonly MemberRow[]): MetricFamily[] {
  const states = Object.fromEntries(STATES.map((state) => [state, 0]));
  for (const { state } of members) states[state]! += 1;
  return [gauge("members", "hosts of the cluster, as this one sees them", byLabel("state", states))];
}
