/** `sojourn hosts`: the cluster as this host sees it. */

import type { Command } from "commander";
import type { HostRow, MemberRow } from "../contract/api.ts";
import { formatSize } from "../system/sizes.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { formatDuration, formatSeen } from "./format.ts";
import { type Column, printable } from "./output.ts";

export const FREE_DISK: Column<HostRow | MemberRow> = {
  title: "FREE DISK",
  rank: 2,
  align: "right",
  cell: (row) => (row.freeBytes === undefined ? "-" : formatSize(row.freeBytes)),
};

export const ROUND_TRIP: Column<HostRow | MemberRow> = {
  title: "ROUND TRIP",
  rank: 1,
  align: "right",
  cell: (row) => (row.roundTripMs === undefined ? "-" : formatDuration(row.roundTripMs)),
};

const COLUMNS: readonly Column<HostRow>[] = [
  { title: "HOST", cell: (row) => `${row.hostName}${row.self ? " (this host)" : ""}` },
  { title: "STATE", cell: (row) => row.state },
  { title: "VMS", align: "right", cell: (row) => row.domains?.toString() ?? "-" },
  {
    title: "FREE MEMORY",
    rank: 2,
    align: "right",
    cell: (row) => (row.freeMemoryBytes === undefined ? "-" : formatSize(row.freeMemoryBytes)),
  },
  FREE_DISK,
  ROUND_TRIP,
  { title: "SEEN BY", rank: 3, cell: formatSeen },
  { title: "ADDRESS", rank: 4, cell: (row) => row.addresses[0] ?? "-" },
];

const WAY: Column<HostRow> = { title: "WAY", cell: (row) => row.way?.says ?? "-" };

export function addHosts(program: Command): void {
  addApiCommand(program, "hosts", {
    summary: "list the hosts of the cluster, as this one sees them",
    example: "sojourn hosts",
  })
    .alias("nodes")
    .option("-q, --quiet", "print the names only, one on each line")
    .action((options: ApiOptions & { quiet?: boolean }) =>
      withClient(options, async (client) => {
        const rows = sortedHosts(await client.call("hosts", {}));
        const names = (): string => rows.map(({ hostName }) => `${printable(hostName)}\n`).join("");
        printResult(options, rows, options.quiet ? names : () => formatHosts(rows));
      }),
    );
}

/** Formats the hosts. Adds the column `WAY` only if some host is not reached directly. */
function formatHosts(rows: readonly HostRow[]): string {
  const hasNat = rows.some(({ way }) => way !== undefined && way.kind !== "direct");
  return formatFittingTable(hasNat ? COLUMNS.toSpliced(6, 0, WAY) : COLUMNS, rows);
}

/** Sorts the hosts by name, with this host first. */
export function sortedHosts<Row extends HostRow>(rows: readonly Row[]): Row[] {
  return [...rows].sort((a, b) => Number(b.self) - Number(a.self) || (a.hostName < b.hostName ? -1 : 1));
}
