/**
 * `sojourn history`: on which hosts a VM has been, and the migrations between them. (Each period on a host is one
 * generation of the VM.)
 */

import type { Command } from "commander";
import type { CustodyChain, CustodyReport, HistoryRow } from "../contract/api.ts";
import { readHandedText } from "../system/handed-text.ts";
import { formatSize } from "../system/sizes.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { formatDuration, formatResent, formatRough } from "./format.ts";
import { type Column, printable, UsageError } from "./output.ts";

const COLUMNS: readonly Column<HistoryRow>[] = [
  { title: "GENERATION", align: "right", cell: (row) => row.generation.toString() },
  { title: "HOST", cell: (row) => row.hostName },
  { title: "SINCE", cell: (row) => row.startedAt ?? "-" },
  { title: "HOW", rank: 5, cell: howOf },
  { title: "SIGNED BY", rank: 6, cell: (row) => row.custody?.signedBy.join(", ") ?? "-" },
  { title: "SYNC", rank: 3, cell: (row) => row.hop?.rung ?? "-" },
  {
    title: "DISK SENT",
    rank: 2,
    align: "right",
    cell: (row) => (row.hop ? formatSize(row.hop.diskBytesSent) : "-"),
  },
  {
    title: "CONTENT",
    rank: 8,
    align: "right",
    cell: ({ hop }) => (hop?.diskContentBytes === undefined ? "-" : formatSize(hop.diskContentBytes)),
  },
  { title: "DOWNTIME", align: "right", cell: ({ hop }) => downtimeOf(hop) },
  {
    title: "TOTAL",
    rank: 4,
    align: "right",
    cell: (row) => (row.hop ? formatDuration(row.hop.totalMs) : "-"),
  },
  { title: "FORECAST", rank: 4, cell: forecastOf },
  { title: "BLOCKS RESENT", rank: 7, align: "right", cell: (row) => (row.hop ? formatResent(row.hop) : "-") },
];

function downtimeOf(hop: HistoryRow["hop"]): string {
  if (hop === undefined) return "-";
  return hop.wasOff ? "off" : formatDuration(hop.downtimeMs);
}

/** Formats the forecast of a migration's downtime and total time. The table shows it after the measured times. */
function forecastOf({ hop }: HistoryRow): string {
  if (hop?.forecast === undefined) return "-";
  const { downtime, total } = hop.forecast;
  return `${formatRough(downtime.likelyMs)}, ${formatRough(total.likelyMs)}`;
}

function howOf({ custody, recovered, generation }: HistoryRow): string {
  if (recovered !== undefined) return "election" in recovered.facts ? "elected" : recovered.outcome;
  return custody?.kind ?? (generation === 1 ? "created" : "-");
}

const CERTIFICATES: readonly Column<CustodyChain["certificates"][number]>[] = [
  { title: "GENERATION", align: "right", cell: (row) => row.generation.toString() },
  {
    title: "HOW",
    cell: ({ kind, votedBy }) => (votedBy === undefined ? kind : `elected by ${votedBy.join(", ")}`),
  },
  { title: "FROM", cell: (row) => row.fromName },
  { title: "TO", cell: (row) => row.toName },
  { title: "WHEN", rank: 2, cell: (row) => new Date(row.timeMs).toISOString() },
  { title: "SIGNED BY", rank: 1, cell: (row) => row.signedBy.join(", ") },
  { title: "WROTE", rank: 3, cell: (row) => row.digest.slice(0, 16) },
];

type HistoryOptions = ApiOptions & { verify?: boolean; chain?: string };

export function addHistory(program: Command): void {
  addApiCommand(program, "history", {
    summary: "list the hosts that a VM was on, who signed each handover, and what each migration cost",
    example: "sojourn history web --verify",
  })
    .argument("[vm]", "name or id")
    .option(
      "--verify",
      "show and check the certificates of the ownership history, which both hosts of each migration signed",
    )
    .option("--chain <file>", "check a file with the output of `history --verify --json`; needs no daemon")
    .action(history);
}

async function history(domain: string | undefined, options: HistoryOptions): Promise<void> {
  const { chain, verify } = options;
  if (chain !== undefined) {
    if (domain !== undefined)
      throw new UsageError("--chain checks a file, and cannot be combined with a VM's name");
    printChain(options, await chainOf(chain));
    return;
  }
  if (domain === undefined) throw new UsageError("name a VM, or a file with --chain");
  await withClient(options, async (client) => {
    if (verify) printChain(options, await client.call("custody", { domain }));
    else printResult(options, await client.call("history", { domain }), formatStays);
  });
}

/**
 * Makes the table of a VM's generations, one for each period on a host. Only the host that a VM has left knows how long
 * the migration took. If that host does not answer, a line below the table names it.
 */
function formatStays(rows: readonly HistoryRow[]): string {
  const elsewhere = rows
    .filter(({ hop, custody }) => hop === undefined && custody?.kind === "handover")
    .map(({ generation, custody }) => `generation ${generation} (${custody!.fromName})`);
  const failures = rows.flatMap(({ generation, hostName, failures: all = [] }) =>
    all.toReversed().map(({ endedAt, toName, message, code }) => {
      return `${endedAt} from ${hostName} (generation ${generation}) to ${toName}: ${message} (${code})`;
    }),
  );
  const notes = [
    ...(failures.length === 0 ? [] : ["failed:", ...failures.map((line) => `  ${line}`)]),
    ...(elsewhere.length === 0
      ? []
      : [
          `the cost of these migrations is unknown, because their source did not report it: ${elsewhere.join(", ")}`,
        ]),
  ];
  const table = formatFittingTable(COLUMNS, rows);
  return notes.length === 0 ? table : `${table}\n${notes.map(printable).join("\n")}\n`;
}

async function chainOf(file: string): Promise<CustodyChain> {
  const { CHAIN_TEXT_SIZE_MAX, readChain } = await import("../control/recovery/chain-report.ts");
  let text: string;
  try {
    text = readHandedText(file, CHAIN_TEXT_SIZE_MAX);
  } catch (cause) {
    throw new UsageError(`${file} cannot be read: ${(cause as Error).message}`, { cause });
  }
  return readChain(text, file);
}

function printChain<T extends CustodyChain>(options: ApiOptions, chain: T): void {
  printResult(options, chain, formatCustody);
  if (chain.problems.length > 0) process.exitCode = 1;
}

function formatCustody(report: CustodyChain & Partial<CustodyReport>): string {
  const { certificates, problems, incomplete, gaps, cutOff, seenBy, unreached } = report;
  const notes = [
    ...verdictOf(report),
    ...problems.map((problem) => `NOT SOUND: ${problem}`),
    ...(incomplete.length === 0 ? [] : [`not countersigned yet: generation ${incomplete.join(", ")}`]),
    ...gaps.map((generation) => `the history before generation ${generation} cannot be verified`),
    ...(cutOff.length === 0 ? [] : [`cut off by an adoption: generation ${cutOff.join(", ")}`]),
    ...(seenBy === undefined ? [] : [`as ${seenBy} has it`]),
    ...(unreached === undefined ? [] : [`${unreached}, the VM's host, does not answer and may know more`]),
  ];
  const table = certificates.length === 0 ? "" : formatFittingTable(CERTIFICATES, certificates);
  return `${table}${notes.map(printable).join("\n")}\n`;
}

function verdictOf({ certificates, problems, incomplete }: CustodyChain): string[] {
  const [first] = certificates;
  if (problems.length > 0) return [];
  if (first === undefined) return ["no handover yet: the VM is where it was created"];
  const signed =
    incomplete.length === 0
      ? "is signed by the hosts that it names"
      : "has only signatures of the hosts that it names";
  return [
    `sound from generation ${first.generation} on: every certificate ${signed} and follows the one before it`,
  ];
}
