/** `sojourn members`: the members of the cluster, and which of them are alive as far as this host knows. */

import type { Command } from "commander";
import type { MemberRow } from "../contract/api.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { formatDuration, formatSeen } from "./format.ts";
import { FREE_DISK, ROUND_TRIP, sortedHosts } from "./hosts.ts";
import type { Column } from "./output.ts";

const COLUMNS: readonly Column<MemberRow>[] = [
  { title: "HOST", cell: (row) => `${row.hostName}${row.self ? " (this host)" : ""}` },
  { title: "STATUS", cell: formatStatus },
  { title: "ADDRESS", rank: 4, cell: (row) => row.addresses[0]?.replace(/\/p2p\/.*$/, "") ?? "-" },
  ROUND_TRIP,
  { title: "VMS", align: "right", cell: (row) => row.domains?.toString() ?? "-" },
  FREE_DISK,
  {
    title: "SEEN BY",
    rank: 3,
    cell: (row) => (row.state === "unknown" || row.state === "revoked" ? "-" : formatSeen(row)),
  },
];

export function addMembers(program: Command): void {
  addApiCommand(program, "members", {
    summary: "list the members of the cluster, and which of them this host believes alive",
    example: "sojourn members",
  }).action((options: ApiOptions) =>
    withClient(options, async (client) => {
      printResult(options, await client.call("members", {}), (rows) =>
        formatFittingTable(COLUMNS, sortedHosts(rows)),
      );
    }),
  );
}

/** Formats a host's state. If something is wrong, adds details, for example "dead for 12 s, says gamma". */
function formatStatus({ conflicts, isTwice = false, ...row }: MemberRow): string {
  const loud = conflicts === undefined ? "" : `; CONFLICT about ${conflicts.join(", ")}`;
  const twice = isTwice ? "; CONFLICT: two daemons run as this host" : "";
  return `${formatState(row)}${row.maintenance ? ", in maintenance" : ""}${twice}${loud}`;
}

function formatState({ state, stateSeconds, accusers, revoked }: MemberRow): string {
  if (revoked !== undefined) return `revoked by ${revoked.byName}: ${revoked.reason}`;
  if (state === "alive" || state === "unknown") return state;
  const since = stateSeconds === undefined ? "" : ` for ${formatDuration(stateSeconds * 1000)}`;
  const says = accusers === undefined ? "" : `, says ${accusers.join(" and ")}`;
  return `${state}${since}${says}`;
}
