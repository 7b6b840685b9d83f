/** `sojourn replicas`: lists the replicas of VMs on other hosts, and how much each one lacks. */

import type { Command } from "commander";
import type { ReplicaRow } from "../contract/api.ts";
import { formatSize } from "../system/sizes.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { formatSeen } from "./format.ts";
import { CHECK_COLUMNS } from "./last-checks.ts";
import type { Column } from "./output.ts";
import { formatLeftOvers } from "./purge.ts";

const COLUMNS: readonly Column<ReplicaRow>[] = [
  { title: "VM", cell: (row) => row.name },
  { title: "HOST", cell: (row) => row.hostName },
  {
    title: "GENERATION",
    rank: 1,
    align: "right",
    cell: (row) => `${row.generation} of ${row.ownerGeneration}`,
  },
  {
    title: "BEHIND",
    align: "right",
    cell: ({ dirtyBytes }) => (dirtyBytes === undefined ? "-" : formatSize(dirtyBytes)),
  },
  { title: "SEEN BY", rank: 2, cell: formatSeen },
  ...CHECK_COLUMNS,
];

export function addReplicas(program: Command): void {
  addApiCommand(program, "replicas", {
    summary: "list the replicas of one VM or of all, how far each is behind, and its last check",
    example: "sojourn replicas web",
  })
    .argument("[vm]", "name or id")
    .action((domain: string | undefined, options: ApiOptions) =>
      withClient(options, async (client) => {
        const rows = await client.call("replicas", domain === undefined ? {} : { domain });
        // Ignore the error: the replicas are listed also while the data process restarts.
        const files = await client.call("left-over", {}).catch(() => []);
        const own = files.filter(
          ({ domain: id }) => domain === undefined || rows.some((row) => row.domain === id),
        );
        printResult(options, rows, () => {
          const sorted = [...rows].sort((a, b) => (a.name < b.name ? -1 : 1));
          const table = formatFittingTable(COLUMNS, sorted);
          return `${table}${own.length === 0 ? "" : `\nnot in use:\n${formatLeftOvers(own)}`}`;
        });
      }),
    );
}
