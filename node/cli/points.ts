/** `sojourn points`: the points that a domain's copies are at, and how texts for people describe them. */

import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { Protection } from "../contract/api.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { formatDuration } from "./format.ts";
import { type Column, printable } from "./output.ts";

const COLUMNS: readonly Column<Protection>[] = [
  { title: "HOST", cell: ({ hostName }) => hostName },
  { title: "POINT", cell: ({ point }) => point?.name ?? "none yet" },
  { title: "TAKEN", cell: ({ point }) => point?.at ?? "" },
  { title: "AGE", align: "right", cell: ({ point }) => (point === undefined ? "" : ageOf(point)) },
  {
    title: "EVERY",
    align: "right",
    cell: ({ everySeconds }) => (everySeconds === undefined ? "" : formatDuration(everySeconds * 1000)),
  },
  { title: "LATE, BECAUSE", cell: ({ late = "" }) => late },
];

export function addPoints(program: Command): void {
  addApiCommand(program, "points", {
    summary: "list the points to which a domain can go back if its host is lost (see `protect`)",
    example: "sojourn points web",
  })
    .argument("<domain>", "name or id")
    .action((domain: string, options: ApiOptions) =>
      withClient(options, async (client) => {
        const rows = await client.call("points", { domain });
        printResult(options, rows, () => formatPoints(domain, rows));
      }),
    );
}

/** After a migration too there is none, until somebody protects the domain on its new host. */
export function formatPoints(domain: string, rows: readonly Protection[]): string {
  if (rows.length > 0) return formatFittingTable(COLUMNS, rows);
  return `no host keeps a fresh copy of ${printable(domain)}; ${toType`sojourn protect ${domain} --on HOST`} begins one\n`;
}

/** For a list: "beta 40 s ago". */
export function formatFreshness({ hostName, point }: Protection): string {
  return point === undefined ? `${hostName} not yet` : `${hostName} ${ageOf(point)} ago`;
}

/** For the details of a domain: which point the copy is at, and why there is no newer one. */
export function formatProtection(copy: Protection): string {
  const { hostName, point, late, everySeconds = 0 } = copy;
  const every = `every ${formatDuration(everySeconds * 1000)}`;
  if (point === undefined)
    return `${hostName} ${every}: no point yet${late === undefined ? "" : `, ${late}`}`;
  const last = `point ${point.name} of ${ageOf(point)} ago`;
  return `${hostName} ${every}: ${last}${late === undefined ? "" : `; late, because ${late}`}`;
}

function ageOf({ ageSeconds }: NonNullable<Protection["point"]>): string {
  return formatDuration(Math.round(ageSeconds) * 1000);
}
