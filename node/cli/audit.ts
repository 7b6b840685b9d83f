/** `sojourn audit`: who changed what on this host. */

import type { Command } from "commander";
import type { AuditEntry } from "../contract/api.ts";
import { callerName } from "../contract/caller-name.ts";
import { integer } from "./arguments.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import type { Column } from "./output.ts";

const COLUMNS: readonly Column<AuditEntry>[] = [
  { title: "WHEN", cell: (row) => row.at },
  { title: "WHO", rank: 1, cell: (row) => callerName(row.caller) },
  { title: "FROM", rank: 3, cell: (row) => row.from },
  { title: "CHANGE", cell: changeOf },
  { title: "VM", cell: (row) => row.domain ?? "-" },
  { title: "REASON", rank: 2, cell: (row) => row.reason ?? "-" },
  { title: "RESULT", cell: resultOf },
];

function changeOf({ change, parameters = {} }: AuditEntry): string {
  const told = Object.entries(parameters).map(([key, value]) =>
    value === true ? key : `${key}=${typeof value === "string" ? value : JSON.stringify(value)}`,
  );
  return [change, ...told].join(" ");
}

function resultOf({ result, error }: AuditEntry): string {
  return error === undefined ? result : `${result}: ${error.message} (${error.code})`;
}

type AuditOptions = ApiOptions & { last?: number };

export function addAudit(program: Command): void {
  addApiCommand(program, "audit", {
    summary: "list the latest changes on this host: who asked for them, from where, why, and the result",
    example: "sojourn audit web --last 10",
  })
    .argument("[vm]", "name or id; without it, all changes")
    .option("--last <n>", "how many changes (default: 50)", integer({ min: 1, max: 10_000 }))
    .action((domain: string | undefined, options: AuditOptions) =>
      withClient(options, async (client) => {
        const { last } = options;
        const request = { ...(domain !== undefined && { domain }), ...(last !== undefined && { last }) };
        const entries = await client.call("audit", request);
        // An empty table would hide a mistyped name. So call `show`, which throws if the VM does not exist.
        if (domain !== undefined && entries.length === 0) await client.call("show", { domain });
        printResult(options, entries, (rows) => formatFittingTable(COLUMNS, rows));
      }),
    );
}
