/** Makes one sentence that says whether all is fine, and a list of what needs attention. */

import { toType } from "../../../protocol/command-text.ts";
import { DOMAINS_PER_HOST_MAX } from "../../../protocol/placement-table.ts";
import type { VersionGap } from "../../../protocol/versions.ts";
import type { SettingWarning } from "../../config/setting-warnings.ts";
import type {
  CopyCheck,
  DomainRow,
  MaintenanceRun,
  MemberRow,
  Migration,
  NetworkRow,
  RelayQuota,
  Status,
  StatusProblem,
  TriedCopy,
} from "../../contract/api.ts";
import type { Inventory } from "../../contract/schemas/hosts.ts";
import { unlistedCount, unlistedNotice } from "../../contract/unlisted.ts";
import { NodeError } from "../../errors/errors.ts";
import { joinAgain } from "../../errors/excluded-remedies.ts";
import { backupProblems } from "../backups/last-backups.ts";
import { olderStates } from "../domains/older-rows.ts";
import { failoverNotices } from "../failover/failover-notices.ts";
import { stuckRestarts, unreadyRestarts } from "../failover/failover-problems.ts";
import type { Failover } from "../failover/failovers.ts";
import { lostAmong, lostHosts } from "../failover/lost-hosts.ts";
import { checkProblems } from "../health/check-problems.ts";
import type { ToldHealth } from "../health/cluster-health.ts";
import { lateCopies } from "../health/late-replicas.ts";
import { toldProblems } from "../health/told-problems.ts";
import { brokenRules, hostsInMaintenance } from "../labels/label-problems.ts";
import { runProblems } from "../maintain/run-rows.ts";
import { networkProblems } from "../networks/network-problems.ts";
import { type LaterState, newerCopies } from "../replication/later-states.ts";
import { untriedRestarts, untrustedCopies } from "../trials/tried-copies.ts";
import { fullRelays } from "../ways/relay-quotas.ts";
import type { WeakWaysOfHost } from "../ways/weak-ways.ts";
import { named, roughly } from "../words.ts";
import { type ClockFacts, wrongClocks } from "./clock-problems.ts";
import { foreignPaths } from "./foreign-paths.ts";
import { hangingDisks } from "./hanging-disks.ts";
import { missingReplicas } from "./missing-replicas.ts";
import { silentDataProcess } from "./silent-data-process.ts";
import { unregisteredVms } from "./unregistered-vms.ts";
import { untrackedWrites } from "./untracked-writes.ts";
import { versionGaps } from "./version-gaps.ts";
import { closedPorts, missingWays, singleRelayRisks } from "./way-problems.ts";

/** Everything that `statusOf` looks at. */
export type StatusFacts = {
  hostName: string;
  now: Date;
  members: readonly MemberRow[];
  domains: readonly DomainRow[];
  /** The newest migration of each of this host's VMs. */
  migrations: readonly Migration[];
  /** The failovers that no operator has acknowledged. */
  failovers?: readonly Failover[];
  /** How many seconds the VM has been in its present state, as far as this daemon knows. */
  stateSeconds(domain: string): number;
  /** True if the user has said that the VM is meant to have a single copy. */
  isSingleCopy(domain: string): boolean;
  /** This host's HTTP interface. `takenAddress`: its configured address, while another program has that port. */
  http?: { url: string | undefined; takenAddress: string | undefined };
  /** The fuller one of this host's data folder and its folder for arriving disks. */
  disk: { freeBytes: number; sizeBytes: number; folder?: string };
  /** By the host's id. */
  inventories?: ReadonlyMap<string, Inventory>;
  clock?: ClockFacts;
  /** IP addresses whose network path drops large packets (an MTU problem). */
  narrowPaths?: readonly string[];
  /** Why the router refused or failed to open this host's ports. */
  portsProblem?: string | undefined;
  /** Pairs of hosts that cannot reach each other, and relays without which a VM would lose its lease. */
  weakWays?: readonly WeakWaysOfHost[];
  /** Warnings about settings of this host that are probably mistakes. */
  warnings?: readonly SettingWarning[];
  /** The recovery points on this host that are newer than the state that the VM's owner has. */
  later?: readonly LaterState[];
  /** The replicas' test boots: schedules and last results. */
  tried?: readonly TriedCopy[];
  /** The last check of each stored copy, on all hosts. */
  checks?: readonly CopyCheck[];
  backups?: NonNullable<Status["backups"]>;
  networks?: readonly NetworkRow[];
  ownNetworkProblems?: readonly StatusProblem[];
  silentSources?: readonly StatusProblem[];
  relays?: readonly RelayQuota[];
  runs?: readonly MaintenanceRun[];
  /** True if the cluster has excluded this host. */
  isExcluded?: boolean;
  /** The members that are too old for this host, or for which it is too old. */
  gaps?: readonly VersionGap[];
  isDataSilent?: boolean;
  /** This host's id. */
  self?: string;
  /** Other hosts' reports on their VMs. */
  told?: ToldHealth;
};

/**
 * Report a problem only if it lasts longer than this. Shorter ones are common and end by themselves: a daemon that
 * restarts, a handover, a switch that reboots.
 */
const PATIENCE_SECONDS = 60;
const FREE_SHARE_MIN = 0.05;
/** A failed migration is reported for a day, or until an operator acknowledges it. */
const DAY_MS = 24 * 60 * 60_000;

export function statusOf(facts: StatusFacts): Status {
  const { hostName, now, members, domains, migrations } = facts;
  const found = RULES.flatMap((rule) => rule(facts));
  const wants = urgentFirst([...found, ...toldProblems(facts, found)]);
  const listed = members.filter(({ state }) => state !== "revoked" && state !== "left");
  const lost = lostAmong(members);
  const unlisted = unlistedCount(members);
  const counts = {
    hosts: listed.length,
    hostsAlive: listed.filter(({ state }) => state === "alive" || state === "suspect").length,
    domains: domains.filter(({ state }) => state !== "gone").length + unlisted,
    ...(unlisted > 0 && { domainsUnlisted: unlisted }),
    domainsRunning: domains.filter(({ state, host }) => state === "running" && !lost.has(host)).length,
    migrations: migrations.filter(({ state }) => state === "running").length,
  };
  const urgent = wants.filter(({ isUrgent }) => isUrgent);
  // A silent host may only be cut off. An operator who takes its VM for stopped might start a second guest.
  const mayMoreRun = domains.some(({ state, host }) => state !== "gone" && lost.has(host));
  const sentences = [describeDomains(counts, mayMoreRun)];
  const [first] = urgent;
  if (first !== undefined) sentences.push(first.says);
  if (urgent.length > 1)
    sentences.push(`${urgent.length - 1} more ${urgent.length === 2 ? "is" : "are"} urgent`);
  const sentence = `${sentences.join(". ")}.`;
  return {
    isFine: urgent.length === 0,
    sentence,
    wants,
    ...(facts.relays?.length && { relays: facts.relays }),
    ...(facts.backups?.length && { backups: facts.backups }),
    counts,
    hostName,
    at: now.toISOString(),
  };
}

function urgentFirst(wants: readonly StatusProblem[]): StatusProblem[] {
  return wants.toSorted((a, b) => Number(b.isUrgent) - Number(a.isUrgent));
}

/**
 * Each rule finds one kind of problem (`StatusProblem`). Problems are reported in the order of these rules, so the most urgent
 * come first. Other hosts report a problem too if it names a VM (`ownHealth`).
 */
const RULES: readonly ((facts: StatusFacts) => StatusProblem[])[] = [
  ({ isExcluded, hostName }) => {
    if (!isExcluded) return [];
    return [
      {
        code: "HOST_EXCLUDED",
        isUrgent: true,
        host: hostName,
        says: `The cluster no longer admits ${hostName}, and may run its VMs on other hosts`,
        remedy: `\`sojourn list\` on a member shows where the VMs run. Then ${joinAgain("its data folder")}`,
      },
    ];
  },
  ({ domains }) =>
    domains.flatMap(({ name, conflict }) => {
      if (conflict === undefined) return [];
      const claims = conflict.map(({ hostName, generation }) => `${hostName} (generation ${generation})`);
      return {
        code: "DOMAIN_CONFLICT",
        isUrgent: true,
        domain: name,
        says: `${claims.join(" and ")} both claim ${name}; neither copy is changed`,
        remedy: `${toType`sojourn recover ${name}`} says how to choose a copy`,
      };
    }),
  ({ runs = [] }) => runProblems(runs),
  ({ members }) =>
    members.flatMap(({ hostName, isTwice, twinAddresses = [] }) => {
      if (isTwice !== true) return [];
      const at = twinAddresses.map((address) => address.split("/")[2] ?? address);
      const where = new Set(at).size < 2 ? "" : `, at ${named(at)}`;
      return {
        code: "HOST_TWICE",
        isUrgent: true,
        host: hostName,
        says: `Two daemons run as ${hostName}, on copies of one data folder${where}`,
        remedy:
          "stop one of the two, and the guests on its machine. If the copy is to be a host of its own, move host.key out of its data folder, and `sojourn join` there",
      };
    }),
  ({ domains }) =>
    domains.flatMap(({ name, hostName, replacedDisk }) => {
      if (replacedDisk === undefined) return [];
      const { says, remedy } = replacedDisk;
      return {
        code: "DISK_REPLACED",
        isUrgent: true,
        domain: name,
        host: hostName,
        says: `On ${hostName}, ${says}`,
        remedy,
      };
    }),
  hangingDisks,
  silentDataProcess,
  versionGaps,
  ({ silentSources = [] }) => [...silentSources],
  olderStates,
  newerCopies,
  stuckRestarts,
  failoverNotices,
  ({ domains, stateSeconds }) =>
    domains.flatMap(({ id, name, state, hostName, migration, restart }) => {
      if ((state !== "undecided" && state !== "suspended") || restart?.state === "cut-off") return [];
      if (stateSeconds(id) < PATIENCE_SECONDS) return [];
      const awaited = migration === undefined ? "" : `, and waits for ${migration.toName}`;
      return {
        code: "DOMAIN_IN_DOUBT",
        isUrgent: true,
        domain: name,
        host: hostName,
        says:
          state === "suspended"
            ? `${name} is frozen on ${hostName} for ${roughly(stateSeconds(id))}${awaited}`
            : `For ${roughly(stateSeconds(id))}, it has been unclear which host has ${name}`,
        remedy: toType`sojourn recover ${name}`,
      };
    }),
  ({ domains }) =>
    domains.flatMap(({ name, state, hostName, older, restart }) => {
      if (state !== "crashed" || older !== undefined || restart?.leaseSeconds !== undefined) return [];
      return {
        code: "DOMAIN_CRASHED",
        isUrgent: true,
        domain: name,
        host: hostName,
        says: `${name} crashed on ${hostName}; its disks are intact`,
        remedy: `${toType`sojourn start ${name}`} on ${hostName}`,
      };
    }),
  waitingGuests,
  wrongClocks,
  untrustedCopies,
  untriedRestarts,
  // Leave out hosts whose clock is ahead: they only seem silent, because this host refuses their records.
  ({ members, clock, ...facts }) =>
    lostHosts({
      ...facts,
      members: members.filter(({ host }) => clock?.ahead.every((each) => each.host !== host) ?? true),
    }),
  networkProblems,
  brokenRules,
  hostsInMaintenance,
  missingWays,
  fullRelays,
  takenPort,
  troubledMigrations,
  ({ hostName, warnings = [] }) =>
    warnings.map(({ found, costs, remedy }) => ({
      code: "SETTING_DOUBTFUL",
      isUrgent: true,
      host: hostName,
      says: `On ${hostName} ${found}; ${costs}`,
      remedy,
    })),
  ({ hostName, domains }) => {
    const own = domains.filter((domain) => domain.hostName === hostName).length;
    if (own <= DOMAINS_PER_HOST_MAX) return [];
    return [
      {
        code: "DOMAINS_UNLISTED",
        isUrgent: false,
        host: hostName,
        says: `Other hosts list only ${DOMAINS_PER_HOST_MAX} of the ${own} VMs of ${hostName}`,
        remedy: `${toType`sojourn list`} on ${hostName} shows all`,
      },
    ];
  },
  ({ members }) => [unlistedNotice(members) ?? []].flat(),
  narrowPath,
  closedPorts,
  ({ hostName, disk: { freeBytes, sizeBytes, folder } }) => {
    if (freeBytes >= sizeBytes * FREE_SHARE_MIN) return [];
    const percent = Math.floor((freeBytes / sizeBytes) * 100);
    return [
      {
        code: "DISK_NEARLY_FULL",
        isUrgent: false,
        host: hostName,
        says: `${percent} % of the disk of ${hostName} is free${folder === undefined ? "" : `, in ${folder}`}; when it is full, guests' writes wait`,
        remedy: `\`sojourn purge\` on ${hostName} lists unused files. If \`sojourn replicas\` shows a replica there that you do not need, end its replication on the VM's host; then \`sojourn destroy NAME --purge\` on ${hostName} deletes it, with its recovery points`,
      },
    ];
  },
  savedInPart,
  foreignPaths,
  untrackedWrites,
  unreadyRestarts,
  singleRelayRisks,
  checkProblems,
  lateCopies,
  backupProblems,
  missingReplicas,
  unregisteredVms,
];

/** Reports guests whose writes wait for free space. */
function waitingGuests({ domains }: StatusFacts): StatusProblem[] {
  return domains.flatMap(({ name, hostName, fullDisks }): StatusProblem[] => {
    if (fullDisks === undefined) return [];
    const full = named([...new Set(fullDisks.map(({ fullPath }) => fullPath))]);
    return [
      {
        code: "DOMAIN_WAITS_FOR_DISK",
        isUrgent: true,
        domain: name,
        host: hostName,
        says: `The writes of ${name} wait, because there is no space in ${full} on ${hostName}`,
        remedy: "make space there, and the VM continues by itself",
      },
    ];
  });
}

function savedInPart({ domains }: StatusFacts): StatusProblem[] {
  return domains.flatMap(({ name, hostName, saveWarnings = [] }) =>
    saveWarnings.map(({ lacksDisk, ...words }): StatusProblem => {
      const code = lacksDisk ? "DISK_NOT_SAVED" : "SETTINGS_NOT_SAVED";
      return { code, isUrgent: lacksDisk, domain: name, host: hostName, ...words };
    }),
  );
}

function takenPort({ hostName, http }: StatusFacts): StatusProblem[] {
  if (http?.takenAddress === undefined) return [];
  const { message, remedy = "" } = new NodeError("HTTP_PORT_TAKEN", { address: http.takenAddress });
  const entry = { code: "HTTP_PORT_TAKEN", host: hostName } as const;
  if (http.url === undefined) {
    return [{ ...entry, isUrgent: true, says: `${message[0]?.toUpperCase()}${message.slice(1)}`, remedy }];
  }
  const says = `Another program uses ${http.takenAddress}, so the page of ${hostName} is at ${http.url}`;
  return [{ ...entry, isUrgent: false, says }];
}

function narrowPath({ hostName, narrowPaths = [] }: StatusFacts): StatusProblem[] {
  if (narrowPaths.length === 0) return [];
  return [
    {
      code: "PATH_NARROW",
      isUrgent: false,
      host: hostName,
      says: `Large packets from ${hostName} to ${named(narrowPaths)} get lost on the way, without an ICMP error; migrations use smaller ones`,
      remedy:
        'let ICMP\'s "fragmentation needed" through the firewalls on the way, or set the MTU of the network cards to what the path carries',
    },
  ];
}

function troubledMigrations({ migrations, now }: StatusFacts): StatusProblem[] {
  return migrations.flatMap((migration): StatusProblem[] => {
    const { name, fromName, toName, state, linkLostAt, problem, domainIs, endedAt } = migration;
    const isOld = endedAt !== undefined && now.getTime() - Date.parse(endedAt) > DAY_MS;
    if (state === "failed" && !isOld) {
      const where = domainIs === "at-destination" ? toName : fromName;
      return [
        {
          code: "MIGRATION_FAILED",
          isUrgent: true,
          domain: name,
          host: where,
          says: failureText(migration),
          remedy: [problem?.remedy ?? [], `${toType`sojourn status --acknowledge ${name}`} ends this notice`]
            .flat()
            .join("; "),
        },
      ];
    }
    const waits = linkLostAt === undefined ? 0 : (now.getTime() - Date.parse(linkLostAt)) / 1000;
    if (state !== "running" || waits < PATIENCE_SECONDS) return [];
    const cancel = domainIs === "at-source" ? `; ${toType`sojourn cancel ${name}`} ends it` : "";
    return [
      {
        code: "MIGRATION_STUCK",
        isUrgent: true,
        domain: name,
        host: fromName,
        says: `The migration of ${name} waits for its link to ${toName} for ${roughly(waits)}`,
        remedy: `the migration goes on by itself when ${toName} can be reached${cancel}`,
      },
    ];
  });
}

export function failureText({ name, toName, problem }: Migration): string {
  return `The migration of ${name} to ${toName} failed: ${problem?.message ?? "its cause is not known"}`;
}

function describeDomains(counts: Status["counts"], mayMoreRun: boolean): string {
  const { hosts, hostsAlive, domains, domainsRunning, domainsUnlisted } = counts;
  const alive =
    hosts === hostsAlive
      ? `${hosts} host${hosts === 1 ? " is" : "s are"} up`
      : `${hostsAlive} of ${hosts} hosts are up`;
  if (domains === 1 && mayMoreRun) return `It is not known whether the only VM runs, and ${alive}`;
  if (domainsUnlisted !== undefined) return `At least ${domainsRunning} of ${domains} VMs run, and ${alive}`;
  if (domains === 0) return `There is no VM yet, and ${alive}`;
  if (domains === 1) return `The only VM ${domainsRunning === 1 ? "runs" : "does not run"}, and ${alive}`;
  const running =
    domainsRunning === domains ? `All ${domains} VMs run` : `${domainsRunning} of ${domains} VMs run`;
  return `${running}${mayMoreRun ? " for certain" : ""}, and ${alive}`;
}
