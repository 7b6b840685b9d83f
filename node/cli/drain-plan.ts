/** Asks for the plan of a drain, and prints it: for `drain --dry-run` and `drain --all-or-none`. */

import type { DomainRow, PlannedMove, PlannedMoves } from "../contract/api.ts";
import type { DrainPlan } from "../contract/drain.ts";
import { formatSize } from "../system/sizes.ts";
import { formatCount, formatRough } from "./format.ts";
import { type Column, formatTable, printable } from "./output.ts";

const COLUMNS: readonly Column<PlannedMove>[] = [
  { title: "VM", cell: ({ name }) => name },
  { title: "TO", cell: ({ to, obstacle }) => to?.hostName ?? (obstacle ? "(cannot move)" : "(shut down)") },
  { title: "DISK", align: "right", cell: ({ to, bytes }) => (to ? formatSize(bytes) : "-") },
  {
    title: "MEMORY",
    align: "right",
    cell: ({ memoryBytes }) => (memoryBytes ? formatSize(memoryBytes) : "-"),
  },
  { title: "TIME", align: "right", cell: ({ seconds }) => (seconds ? formatRough(seconds * 1000) : "-") },
  { title: "PAUSE", align: "right", cell: ({ pauseMs }) => (pauseMs ? formatRough(pauseMs) : "-") },
];

/** `own`: the host's VMs. A VM that the drain would just shut down has neither a destination nor an obstacle. */
export async function plannedMoves(
  { call, from, to, nearest, all, busy }: DrainPlan,
  { own, measure }: { own: readonly DomainRow[]; measure: boolean },
): Promise<PlannedMoves> {
  const common = { host: from.host, measure, ...busy };
  if (nearest || to !== undefined) return call("drain-plan", { ...common, all, ...(to && { to: to.query }) });
  const running = own.filter(({ state }) => !["shutoff", "crashed", "gone"].includes(state));
  const domains: PlannedMove[] = [];
  for (const [next, rows] of Map.groupBy(running, ({ restart }) => restart?.takesOver)) {
    const moves =
      next === undefined
        ? rows.map(({ id, name }) => ({ domain: id, name, bytes: 0, readBytes: 0, notes: [] }))
        : (await call("drain-plan", { ...common, to: next, domains: rows.map(({ id }) => id) })).domains;
    domains.push(...moves);
  }
  return { domains };
}

export function formatMoves({ domains }: PlannedMoves, { stopsUnmovable }: DrainPlan): string {
  const moving = domains.filter(({ to }) => to !== undefined);
  const bytes = moving.reduce((sum, move) => sum + move.bytes + (move.memoryBytes ?? 0), 0);
  const seconds = moving.reduce((sum, move) => sum + (move.seconds ?? Number.NaN), 0);
  const time = seconds > 0 ? `, in about ${formatRough(seconds * 1000)} one after the other` : "";
  const lines = [
    ...domains.flatMap((move) => remarksOf(move, stopsUnmovable)),
    ...(Number.isNaN(seconds) ? ["a time is missing where the link was never measured: add --measure"] : []),
    `${moving.length} of ${formatCount(domains.length, "VM")} would move, with ${formatSize(bytes)}${time}`,
    "nothing was changed",
  ];
  return `${formatTable(COLUMNS, domains)}\n${lines.map((line) => `${printable(line)}\n`).join("")}`;
}

function remarksOf(move: PlannedMove, stopsUnmovable: boolean): string[] {
  const { name, notes, readBytes, obstacle, obstacleKind } = move;
  const fate = stopsUnmovable && obstacleKind !== "hosts-out" ? ", and would be shut down if it runs" : "";
  return [
    ...(obstacle === undefined ? [] : [`${name} cannot move${fate}: ${obstacle}`]),
    ...notes.map((note) => `${name} to ${note}`),
    ...(readBytes > 0
      ? [`${name}: both hosts read ${formatSize(readBytes)}, and only the differences are sent`]
      : []),
  ];
}
