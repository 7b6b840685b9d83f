/** `sojourn list`: every VM of the cluster, its host, and the hosts with a replica. */

import { type Command, Option } from "commander";
import { hasLabels } from "../../protocol/labels.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import type { DomainRow, DomainRowState, LastBackup, ReplicaSummary } from "../contract/api.ts";
import { namedHost } from "../contract/named-host.ts";
import { addressWords } from "../contract/network-words.ts";
import { unlistedNotice } from "../contract/unlisted.ts";
import { formatSize } from "../system/sizes.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatRestartState } from "./failover.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { formatSeen } from "./format.ts";
import { type Column, printable } from "./output.ts";
import { formatFreshness, formatSeconds } from "./points.ts";
import { formatPhase, formatShare } from "./progress.ts";
import { labelOption, printNotice, type SelectOptions } from "./selection.ts";

/** Only shown if a VM has replicas that are updated by schedule. */
const REPLICATED: Column<DomainRow> = {
  title: "REPLICATED TO",
  rank: 1,
  cell: ({ protection = [], restart }) =>
    [protection.map(formatFreshness).join(", "), restart && "failover"].filter(Boolean).join("; "),
};

/** Only shown if a VM is on one of the cluster's networks. */
const ADDRESS: Column<DomainRow> = {
  title: "ADDRESS",
  rank: 1,
  cell: ({ cards = [] }) => cards.map(addressWords).filter(Boolean).join(", ") || "-",
};

/** Only shown if a VM has had a backup. */
function backupColumn(backups: readonly LastBackup[]): Column<DomainRow> {
  const byId = new Map(backups.map((backup) => [backup.domain, backup]));
  return {
    title: "LAST BACKUP",
    rank: 1,
    cell: ({ id }) => {
      const { ageSeconds, failure, isOverdue, isMissing } = byId.get(id) ?? {};
      const age = ageSeconds === undefined ? "never" : `${formatSeconds(ageSeconds)} ago`;
      return [age, isMissing && "MISSING", failure && "FAILED", isOverdue && "OVERDUE"]
        .filter(Boolean)
        .join(", ");
    },
  };
}

const COLUMNS: readonly Column<DomainRow>[] = [
  { title: "VM", cell: (row) => row.name },
  { title: "STATE", cell: formatState },
  { title: "HOST", cell: (row) => (row.revoked === undefined ? row.hostName : `${row.hostName} (revoked)`) },
  { title: "REPLICAS BEHIND", rank: 1, cell: formatReplicas },
  REPLICATED,
  { title: "MEMORY", rank: 3, align: "right", cell: (row) => formatSize(row.memoryBytes) },
  {
    title: "DISKS",
    rank: 2,
    cell: (row) =>
      row.vbds.map((vbd) => `${vbd.name}=${formatSize(vbd.guestBytes ?? vbd.sizeBytes)}`).join(", "),
  },
  { title: "GENERATION", rank: 5, align: "right", cell: (row) => row.generation.toString() },
  { title: "SEEN BY", rank: 4, cell: formatSeen },
];

/** The states for `--state`. They are repeated here, because loading their schema would slow the command. */
export const STATES: readonly DomainRowState[] = [
  "running",
  "suspended",
  "incoming",
  "shutoff",
  "crashed",
  "undecided",
  "gone",
  "unknown",
];

type ListOptions = ApiOptions & SelectOptions & { quiet?: boolean; host?: string; state?: DomainRowState[] };

export function addList(program: Command): void {
  addApiCommand(program, "list", {
    summary: "list the VMs of the cluster",
    example: "sojourn list",
  })
    .aliases(["ls", "ps"])
    .option("--host <host>", "only the VMs on this host")
    .addOption(new Option("--state <state...>", "only the VMs in one of these states").choices(STATES))
    .addOption(labelOption("only the VMs with this label; may be repeated"))
    .option("-q, --quiet", "print the names only, one on each line")
    .option("-a, --all", "as without it: the list always has VMs that are off, too")
    .action((options: ListOptions) =>
      withClient(options, async (client) => {
        const asked = client.call("members", {});
        // `members` measures the free space, which may fail. Only `--host` cannot do without its answer.
        const members = await (options.host === undefined ? asked.catch(() => []) : asked);
        const only = options.host === undefined ? undefined : namedHost(members, options.host);
        const rows = (await client.call("list", {})).filter(
          ({ host, state, labels = {} }) =>
            host === (only?.host ?? host) &&
            (options.state?.includes(state) ?? true) &&
            hasLabels(labels, options.label ?? {}),
        );
        // The list is more important than this column.
        const backups =
          options.json || options.quiet ? [] : await client.call("last-backups", {}).catch(() => []);
        printResult(options, rows, () => formatList(rows, backups, options));
        const partial = unlistedNotice(only === undefined ? members : [only]);
        if (partial !== undefined) printNotice(partial);
      }),
    );
}

function formatList(
  rows: readonly DomainRow[],
  backups: readonly LastBackup[],
  { quiet = false }: ListOptions,
): string {
  const sorted = [...rows].sort((a, b) => (a.name < b.name ? -1 : 1));
  if (quiet) return sorted.map(({ name }) => `${printable(name)}\n`).join("");
  const isProtected = rows.some(
    ({ protection = [], restart }) => protection.length > 0 || restart !== undefined,
  );
  return formatFittingTable(
    [
      ...COLUMNS.filter((column) => isProtected || column !== REPLICATED),
      ...(rows.some(({ cards }) => cards) ? [ADDRESS] : []),
      ...(backups.length > 0 ? [backupColumn(backups)] : []),
    ],
    sorted,
  );
}

/** Lists the VM's replicas. Leaves out "no replica" while a replicated VM's first replica is being made. */
export function formatReplicas({ replicas, protection = [] }: DomainRow): string {
  return replicas.map(formatReplica).join(", ") || (protection.length > 0 ? "" : "no replica");
}

function formatState(row: DomainRow): string {
  const { migration, conflict } = row;
  // If several hosts say that they own the VM, show this conflict in place of the VM's state. Until the conflict is
  // settled, nothing else about the VM is certain.
  if (conflict !== undefined) {
    return `CONFLICT: ${conflict.map(({ hostName, generation }) => `${hostName}:${generation}`).join(" and ")}`;
  }
  if (row.waitsForDisk) return `${row.state}, its host waits for a disk`;
  if (row.restarting) return `${row.state}, data process restarting`;
  const state =
    row.fullDisks === undefined
      ? (formatRestartState(row) ?? row.state)
      : `${row.state}, waits for space on ${row.hostName}`;
  if (migration === undefined) return state;
  return `${state}, ${formatPhase(migration)}${formatShare(migration)} to ${migration.toName}`;
}

/**
 * Describes a replica on another host, and how much a migration to that host would send: "beta 3MiB". If that is not
 * known, gives the replica's age: "beta 12 min old".
 */
export function formatReplica({ hostName, dirtyBlocks, ageSeconds }: ReplicaSummary): string {
  if (dirtyBlocks !== undefined) return `${hostName} ${formatSize(dirtyBlocks * BLOCK_SIZE_BYTES)}`;
  if (ageSeconds === undefined) return `${hostName} ?`;
  const rounded = ageSeconds < 60 ? Math.max(1, Math.ceil(ageSeconds)) : Math.ceil(ageSeconds / 60) * 60;
  return `${hostName} ${formatSeconds(rounded)} old`;
}
