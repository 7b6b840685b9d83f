/**
 * `sojourn plan`: shows how much a migration to each host would send, and how long it would take. Changes nothing.
 */

import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { Forecast, HostDifference, PlanRow, PlanVbd } from "../contract/api.ts";
import { replicationNotes } from "../contract/replication-notes.ts";
import { formatSize } from "../system/sizes.ts";
import { type BusyCliOptions, busyParamsOf, withBusyOptions } from "./busy-options.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { formatCount, formatDuration, formatExpected, formatRough } from "./format.ts";
import { type Column, printable } from "./output.ts";
import { formatProtection } from "./points.ts";

/** `plan` says how accurate earlier forecasts were only if there are at least this many. */
const FORECASTS_MIN = 3;

/**
 * The table shows about this many hosts, because asking every host of a large cluster takes seconds. JSON output has
 * all hosts, because a program may look for any of them.
 */
const NEAREST = 8;

type PlanOptions = ApiOptions & BusyCliOptions & { measure?: boolean; all?: boolean };
type PlanLine = { row: PlanRow; vbd?: PlanVbd; first: boolean };

const COLUMNS: readonly Column<PlanLine>[] = [
  { title: "TO", cell: ({ row, first }) => (first ? row.hostName : "") },
  { title: "DISK", align: "right", cell: ofHost((row) => row.vbds.length > 0 && formatSize(row.bytes)) },
  {
    title: "MEMORY",
    rank: 1,
    align: "right",
    cell: ofHost(({ memoryBytes }) => memoryBytes !== undefined && formatSize(memoryBytes)),
  },
  { title: "TIME", cell: ofHost(({ forecast }) => forecast && formatExpected(forecast.total)) },
  { title: "DOWNTIME", cell: ofHost(({ forecast }) => forecast && formatExpected(forecast.downtime)) },
];

const WHY: Column<PlanLine> = {
  title: "WHY",
  cell: ({ row, vbd }) => row.refusal ?? (vbd && whyOf(vbd)) ?? (row.reachable ? "-" : "not reachable"),
};

/** These columns are only shown for VMs with several virtual disks. */
const VBD_COLUMNS: readonly Column<PlanLine>[] = [
  { title: "NAME", cell: ({ vbd }) => vbd?.name ?? "-" },
  { title: "SENDS", align: "right", cell: ({ vbd }) => (vbd === undefined ? "-" : formatSize(vbd.bytes)) },
];

export function addPlan(program: Command): void {
  const command = addApiCommand(program, "plan", {
    summary: "show what a migration of a VM to each host would send, how long it would take, and why",
    example: "sojourn plan web",
  });
  withBusyOptions(command)
    .argument("<vm>", "name or id")
    .option(
      "--measure",
      "first send to each host for up to 2 s, to learn the link's rate; once an hour at most",
    )
    .option("--all", `ask every host; by default, the ${NEAREST} that lack least of it (--json: every host)`)
    .action((domain: string, options: PlanOptions) =>
      withClient(options, async (client) => {
        const isForAll = options.all === true || options.json === true;
        const params = {
          domain,
          ...(options.measure === true && { measure: true }),
          ...busyParamsOf(options),
        };
        const rows = await client.call("plan", { ...params, ...(!isForAll && { nearest: NEAREST }) });
        // Subtract one for the VM's own host, which `hosts` lists but the plan does not.
        const left =
          isForAll || rows.length < NEAREST ? 0 : (await client.call("hosts", {})).length - 1 - rows.length;
        printResult(options, rows, () => {
          const text = formatPlan(rows, options.measure === true ? undefined : domain);
          if (left <= 0) return text;
          const others = formatCount(left, "further host");
          return `${text}${others} not asked: ${toType`sojourn plan ${domain} --all`} asks every host\n`;
        });
      }),
    );
}

/**
 * Formats the plan. `measurable` is the VM's name, for the advice to measure the links; undefined if they have just
 * been measured.
 */
function formatPlan(rows: readonly PlanRow[], measurable: string | undefined): string {
  const hasSeveral = rows.some(({ vbds }) => vbds.length > 1);
  const columns = [...COLUMNS, ...(hasSeveral ? VBD_COLUMNS : []), WHY];
  const notes = [
    ...rows.flatMap(({ protection }) =>
      protection ? [`replicated to ${formatProtection(protection)}`] : [],
    ),
    ...rows.flatMap(({ hostName, layers = [] }) =>
      layers.map(
        ({ use, bytes }) =>
          `${hostName}: lacks ${use} (${formatSize(bytes)}), which is sent first, and only once`,
      ),
    ),
    ...rows.flatMap(({ hostName, way }) =>
      way === undefined || way.kind === "direct" ? [] : [`the way to ${hostName}: ${way.says}`],
    ),
    ...rows.flatMap(({ hostName, differences = [] }) => differenceLines(hostName, differences)),
    ...rows.flatMap(({ hostName, networks = [] }) => networks.map(({ says }) => `${hostName}: ${says}`)),
    ...rows.flatMap((row) => replicationNotes(row).map((note) => `${row.hostName}: ${note}`)),
    ...[...rows.flatMap(groundsOf), ...unmeasuredOf(rows, measurable), ...accuracyOf(rows)],
  ];
  const table = formatFittingTable(columns, rows.flatMap(linesOf));
  return notes.length === 0 ? table : `${table}\n${notes.map((note) => `${printable(note)}\n`).join("")}`;
}

/** Returns a line of text for each thing that the host lacks to run the VM. */
export function differenceLines(hostName: string, differences: readonly HostDifference[]): string[] {
  return differences.map(
    ({ text, isFatal }) => `${hostName}: ${text}${isFatal ? "; the VM cannot run there" : ""}`,
  );
}

/** Says why a VM's replication ends when it moves to the host `hostName`, and what to do. */
function groundsOf({ hostName, forecast }: PlanRow): string[] {
  if (forecast === undefined) return [];
  const { restsOn, followsBytes, busy } = forecast;
  return [
    `${hostName}: ${restsOn.join("; ")}`,
    ...(busy === undefined
      ? []
      : [`${hostName}: the guest writes memory faster than the link carries: ${busyOf(busy, forecast)}`]),
    ...(followsBytes === undefined
      ? []
      : [
          `${hostName}: the VM writes faster than the link carries: about ${formatSize(followsBytes)} will follow ` +
            "after the handover",
        ]),
  ];
}

function busyOf(
  { outcome, slowedMs, limitMs }: NonNullable<Forecast["busy"]>,
  { downtime }: Forecast,
): string {
  const slowed = slowedMs > 0 ? `slowed for about ${formatRough(slowedMs)}; ` : "";
  const cannot = `cannot move within ${formatDuration(limitMs)}`;
  if (outcome === "restarts") return `${slowed}${cannot}, so it is shut down and booted there`;
  if (outcome === "stays") return `${slowed}${cannot}, and stays; see --max-downtime and --if-busy`;
  return `${slowed}pause ${formatRough(downtime.likelyMs)}`;
}

function unmeasuredOf(rows: readonly PlanRow[], measurable: string | undefined): string[] {
  const reasons = rows.flatMap(({ hostName, noForecast }) =>
    noForecast === undefined ? [] : [`${hostName}: no forecast: ${noForecast}`],
  );
  if (reasons.length === 0 || measurable === undefined) return reasons;
  return [...reasons, `${toType`sojourn plan ${measurable} --measure`} measures a link in 2 s`];
}

function accuracyOf(rows: readonly PlanRow[]): string[] {
  const accuracy = rows.find((row) => row.accuracy !== undefined)?.accuracy;
  if (accuracy === undefined || accuracy.forecasts < FORECASTS_MIN) return [];
  const { forecasts, halfWithin, worst } = accuracy;
  const percent = (share: number): string => `${Math.round(share * 100)} %`;
  const most = worst > 1 ? `${percent(worst - 1)} too short` : `${percent(1 / worst - 1)} too long`;
  return [
    `of the last ${formatCount(forecasts, "forecast")} for this VM half were within ${percent(halfWithin)}; ` +
      `the worst was ${most}`,
  ];
}

/** Makes the text of a column that is about the host. If a host has several lines, only the first one shows it. */
function ofHost(text: (row: PlanRow) => string | false | undefined): (line: PlanLine) => string {
  return ({ row, first }) => (first ? text(row) || "-" : "");
}

function whyOf({ reason, origin }: PlanVbd): string {
  return origin === undefined ? reason : `${reason}; made of ${origin}`;
}

/**
 * Returns a line for each virtual disk. If the host would refuse the VM, or does not answer, returns one line with the
 * reason.
 */
function linesOf(row: PlanRow): PlanLine[] {
  if (!row.reachable || row.refusal !== undefined || row.vbds.length === 0) return [{ row, first: true }];
  return row.vbds.map((vbd, index) => ({ row, vbd, first: index === 0 }));
}
