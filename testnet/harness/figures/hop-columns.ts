/** Columns that the tables of migrations share, for all hypervisors. */

import { formatDuration, formatResent } from "../../../node/cli/format.ts";
import type { Column } from "../../../node/cli/output.ts";
import type { HopReport } from "../../../node/contract/api.ts";
import { formatSize } from "../../../node/system/sizes.ts";
import type { Check } from "../../labs/tour/checks.ts";

export const HOP = {
  hop: { title: "MOVE", cell: ({ from, to }) => `${from} -> ${to}` },
  generation: { title: "GENERATION", align: "right", cell: ({ generation }) => String(generation) },
  rung: { title: "SYNC", cell: ({ rung }) => rung },
  diskSent: { title: "DISK SENT", align: "right", cell: ({ diskBytesSent }) => formatSize(diskBytesSent) },
  changed: { title: "CHANGED", align: "right", cell: ({ blocksChanged }) => `${blocksChanged}` },
  resent: { title: "RESENT", align: "right", cell: formatResent },
  memory: { title: "MEMORY", align: "right", cell: ({ memoryBytesSent }) => formatSize(memoryBytesSent) },
  downtime: { title: "DOWNTIME", align: "right", cell: ({ downtimeMs }) => formatDuration(downtimeMs) },
  disruption: {
    title: "DISRUPTION",
    align: "right",
    cell: ({ disruptionMs }) => formatDuration(disruptionMs),
  },
  total: { title: "TOTAL", align: "right", cell: ({ totalMs }) => formatDuration(totalMs) },
  postCopy: {
    title: "SENT/REQUESTED/OVERWRITTEN",
    align: "right",
    cell: ({ pushed, pulled, superseded }) => `${pushed}/${pulled}/${superseded}`,
  },
} as const satisfies Record<string, Column<HopReport>>;

/** The number of errors that a guest has found in its own data. */
export const GUEST_ERRORS: Column<{ guestErrors: number }> = {
  title: "ERRORS",
  align: "right",
  cell: ({ guestErrors }) => `${guestErrors}`,
};

/**
 * Returns a line of text for each check that failed, with the place where it failed: one of the migrations, or the
 * end of the run.
 */
export function failuresOf(
  hops: readonly Pick<
    HopReport & { hop: number; checks: readonly Check[] },
    "hop" | "from" | "to" | "checks"
  >[],
  end: readonly Check[],
): string[] {
  const of = (where: string, checks: readonly Check[]): string[] =>
    checks.filter(({ ok }) => !ok).map(({ name, detail }) => `${where}: ${name}: ${detail}`);
  return [
    ...hops.flatMap(({ hop, from, to, checks }) => of(`migration ${hop}, ${from} -> ${to}`, checks)),
    ...of("at the end", end),
  ];
}
