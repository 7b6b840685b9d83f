/** `sojourn points`: lists the recovery points of a VM's replicas. Other commands use its formatting, too. */

import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { BackupListing, Protection } from "../contract/api.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import { bandwidthText } from "../system/bandwidth-text.ts";
import { localText } from "../system/local-time.ts";
import { formatSize } from "../system/sizes.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFittingTable } from "./fitting-table.ts";
import { formatDuration } from "./format.ts";
import { type Column, printable } from "./output.ts";

type KeptPoint = NonNullable<Protection["kept"]>[number];
/**
 * One line of the table: one recovery point of a host's replica. The first line of each host also shows its schedule.
 */
type Line = {
  copy: Protection;
  point: (Protection["point"] & Partial<KeptPoint>) | undefined;
  isFirst: boolean;
};

const COLUMNS: readonly Column<Line>[] = [
  { title: "HOST", cell: ({ copy }) => copy.hostName },
  { title: "POINT", cell: ({ point }) => point?.name ?? "none yet" },
  { title: "TAKEN", cell: ({ point }) => point?.at ?? "" },
  { title: "AGE", align: "right", cell: ({ point }) => (point === undefined ? "" : ageOf(point)) },
  {
    title: "EVERY",
    align: "right",
    cell: ({ copy: { everySeconds }, isFirst }) =>
      isFirst && everySeconds ? formatSeconds(everySeconds) : "",
  },
  { title: "CHANGED AFTER", rank: 1, align: "right", cell: changedAfter },
  { title: "NOTES", cell: notesOf },
];

function changedAfter({ copy, point, isFirst }: Line): string {
  const bytes = isFirst ? copy.behindBytes : point?.bytes;
  return bytes === undefined ? "" : formatSize(bytes);
}

function notesOf({ copy, point, isFirst }: Line): string {
  const { hostName, late, notFrozen, isLast, kept, keep } = copy;
  const until = point?.ownEndUntil?.slice(0, 10);
  const ofHost = [
    isLast && "the VM is off",
    late !== undefined && `late, because ${late}`,
    ...comparisonTexts(copy),
    notFrozen !== undefined && `not frozen: ${notFrozen}`,
    kept === undefined && keep !== undefined && `${hostName} does not say which older points it has`,
  ];
  const ofPoint = [
    point?.isFrozen && "frozen",
    point?.isChanged && "changed by another program",
    point?.setAsideUntil && `set aside until ${point.setAsideUntil.slice(0, 10)} at the latest`,
    until !== undefined && `${hostName}'s last state before the takeover, kept until ${until}`,
    point?.laterStateUntil &&
      `later than the VM's own state, kept until ${point.laterStateUntil.slice(0, 10)}`,
  ];
  return [...ofPoint, ...(isFirst ? ofHost : [])].filter(Boolean).join("; ");
}

function comparisonTexts({ comparison }: Protection): string[] {
  if (comparison === undefined) return [];
  const { reason, leftBytes, totalBytes } = comparison;
  return [
    `compared ${formatSize(totalBytes - leftBytes)} of ${formatSize(totalBytes)}, because ${printable(reason)}`,
  ];
}

function linesOf(copy: Protection): Line[] {
  const points = copy.kept !== undefined && copy.kept.length > 0 ? copy.kept : [copy.point];
  return points.map((point, index) => ({ copy, point, isFirst: index === 0 }));
}

export function addPoints(program: Command): void {
  addApiCommand(program, "points", {
    summary: "list the recovery points and the backups of a VM on all hosts",
    example: "sojourn points web",
  })
    .argument("<vm>", "name or id")
    .action((domain: string, options: ApiOptions) =>
      withClient(options, async (client) => {
        // The replicas matter most when much has failed, so they are listed even if the backups cannot be.
        const asked = options.json ? [] : client.call("backups", { domain }).catch(() => []);
        const rows = await client.call("points", { domain }).catch(async (error: unknown) => {
          // Another host refuses if it finds no replica, and the VM's host is silent. The backups are an answer all the same.
          if (nodeErrorOf(error).code !== "DOMAIN_ELSEWHERE" || (await asked).length === 0) throw error;
          return [];
        });
        const backups = await asked;
        printResult(options, rows, () => formatPoints(domain, rows) + formatBackups(backups));
      }),
    );
}

export function formatPoints(domain: string, rows: readonly Protection[]): string {
  if (rows.length > 0) return formatFittingTable(COLUMNS, rows.flatMap(linesOf));
  return `no host keeps recovery points of ${printable(domain)}; ${toType`sojourn protect ${domain} --on HOST`} begins replication\n`;
}

type BackupLine = BackupListing & BackupListing["states"][number];

const BACKUP_COLUMNS: readonly Column<BackupLine>[] = [
  { title: "BACKUP ON", cell: ({ hostName }) => hostName },
  { title: "FOLDER", cell: ({ folder }) => folder ?? "(named only there)" },
  { title: "LOCAL TIME", cell: ({ takenAt }) => localText(takenAt) },
  { title: "POINT", rank: 1, cell: ({ point }) => point },
];

function formatBackups(listings: readonly BackupListing[]): string {
  const lines = listings.flatMap((listing) => listing.states.map((state) => ({ ...listing, ...state })));
  lines.sort((a, b) => Date.parse(b.takenAt) - Date.parse(a.takenAt));
  return lines.length === 0 ? "" : `\n${formatFittingTable(BACKUP_COLUMNS, lines)}`;
}

/** Formats the age of a host's replica for `list`: "beta 40 s ago". */
export function formatFreshness({ hostName, point, late, isLast }: Protection): string {
  if (point === undefined) return `${hostName} not yet`;
  if (isLast) return `${hostName} up to date`;
  return `${hostName} ${ageOf(point)} ${late === undefined ? "ago" : "behind"}`;
}

/** Describes a replica in detail: which recovery point it is at, what it lacks, and why there is no newer one. */
export function formatProtection(copy: Protection): string {
  const { hostName, point, late, everySeconds = 0, keep, quiesce, notFrozen, behindBytes, isLast } = copy;
  const more = `${keep === undefined ? "" : `, keeps ${keep}`}${quiesce ? ", quiesced" : ""}`;
  const limit = copy.bandwidth === undefined ? "" : `, at most ${bandwidthText(copy.bandwidth)}`;
  const head = `${hostName} every ${formatSeconds(everySeconds)}${more}${limit}`;
  if (point === undefined)
    return [`${head}: no point yet${late === undefined ? "" : `, ${late}`}`, ...comparisonTexts(copy)].join(
      "; ",
    );
  const behind = behindBytes === undefined ? "" : `, ${formatSize(behindBytes)} behind`;
  return [
    `${head}: point ${point.name} of ${ageOf(point)} ago${isLast ? ", which lacks nothing" : behind}`,
    ...(late === undefined ? [] : [`late, because ${late}`]),
    ...comparisonTexts(copy),
    ...(notFrozen === undefined ? [] : [`not frozen, because ${notFrozen}`]),
  ].join("; ");
}

function ageOf({ ageSeconds }: NonNullable<Protection["point"]>): string {
  return formatSeconds(ageSeconds);
}

export function formatSeconds(seconds: number): string {
  return formatDuration(Math.round(seconds) * 1000).replace(/ 0 (s|min)$/, "");
}
