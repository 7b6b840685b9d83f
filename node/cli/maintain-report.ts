/** Formats the plan and the progress of `sojourn maintain`. */

import type {
  MaintenancePlan,
  MaintenanceRun,
  Objection,
  PlannedTrip,
  PlannedTurn,
} from "../contract/api.ts";
import { formatSize } from "../system/sizes.ts";
import { formatCount, formatRough } from "./format.ts";
import { type Column, formatTable, printable } from "./output.ts";

type Turn = MaintenanceRun["turns"][number];

const ACTIONS = {
  hook: "runs its maintain hook",
  reboot: "reboots",
  return: "checks itself, and fetches its VMs",
  none: "cannot be serviced",
} as const;
const LABELS = { refuse: "refused", outage: "refused", wait: "waits", note: "note" } as const;

const time = (ms: number | undefined): string => (ms === undefined ? "-" : formatRough(ms));

const TRIP_COLUMNS: readonly Column<PlannedTrip>[] = [
  { title: "VM", cell: ({ name }) => name },
  { title: "GOES TO", cell: ({ toName }) => toName },
  { title: "SENDS", align: "right", cell: ({ bytes }) => formatSize(bytes) },
  { title: "TIME", align: "right", cell: ({ totalMs }) => time(totalMs) },
  { title: "PAUSE", align: "right", cell: ({ downtimeMs }) => time(downtimeMs) },
  {
    title: "WAY BACK",
    cell: ({ rereadBytes }) =>
      rereadBytes === 0 ? "changes only" : `reads ${formatSize(rereadBytes)} after a reboot`,
  },
];

export function formatPlan({ turns, objections, canStart }: MaintenancePlan): string {
  const last = canStart ? "" : "The run cannot begin; nothing was changed.\n";
  return [...turns.map(formatTurn), ...objections.map(formatObjection), last].join("");
}

function formatTurn({ hostName, action, trips, objections }: PlannedTurn, index: number): string {
  const lines =
    (trips.length > 0 ? formatTable(TRIP_COLUMNS, trips) : "") + objections.map(formatObjection).join("");
  return `${index + 1}. ${printable(hostName)} ${ACTIONS[action ?? "none"]}\n${lines.replace(/^(?=.)/gm, "   ")}`;
}

function formatObjection({ verdict, says, remedy }: Objection): string {
  return `${LABELS[verdict]}: ${formatVerdict({ says, ...(remedy !== undefined && { remedy }) })}`;
}

export function formatVerdict({ says, remedy }: { says: string; remedy?: string }): string {
  return `${printable(says)}\n${remedy === undefined ? "" : `  ${printable(remedy)}\n`}`;
}

export function turnWords({ says, vms, hasFailed }: Turn): string {
  return vms === undefined || hasFailed ? says : `${says} (${vms.done} of ${formatCount(vms.all, "VM")})`;
}

export function formatRun(run: MaintenanceRun): string {
  const columns: Column<Turn>[] = [
    { title: "HOST", cell: ({ hostName }) => hostName },
    { title: "PROGRESS", cell: turnWords },
  ];
  return `${formatTable(columns, run.turns)}\n${formatVerdict(run)}`;
}
