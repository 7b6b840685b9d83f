/** `sojourn show`: the details of one VM, and which of its replicas is safe. */

import type { Command } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { DomainDetail, HistoryRow, HopReport, VbdFile } from "../contract/api.ts";
import { cardWords } from "../contract/network-words.ts";
import { formatSize } from "../system/sizes.ts";
import { formatSchedule } from "./backup-schedule.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { restartFields } from "./failover.ts";
import { formatDuration, formatSeen } from "./format.ts";
import { labelFields } from "./label.ts";
import { formatLastBackup } from "./last-backup.ts";
import { checkFields } from "./last-checks.ts";
import { formatReplicas } from "./list.ts";
import { formatFields, printable } from "./output.ts";
import { formatProtection } from "./points.ts";
import { formatProgress } from "./progress.ts";
import { formatLeftOver } from "./purge.ts";

export function addShow(program: Command): void {
  addApiCommand(program, "show", {
    summary: "show one VM: its disks, its replicas, its guest, and what to do if something is wrong",
    example: "sojourn show web",
  })
    .alias("inspect")
    .argument("<vm>", "name or id")
    .action((domain: string, options: ApiOptions) =>
      withClient(options, async (client) => {
        const detail = await client.call("show", { domain });
        if (options.json) return printResult(options, detail, () => "");
        // Only the source host has the last migration's statistics. `history` asks that host.
        const { id, generation } = detail;
        const stays = generation > 1 ? await client.call("history", { domain: id }).catch(() => []) : [];
        const last = stays.find((stay) => stay.generation === generation);
        printResult(options, detail, () => formatDetail(detail, last));
      }),
    );
}

function formatDetail(detail: DomainDetail, last: HistoryRow | undefined): string {
  const files = new Map(detail.vbdFiles?.map((file) => [file.name, file]));
  const { migration, guest } = detail;
  return `${printable(detail.name)} (${printable(detail.id)})\n${formatFields([
    ["state", detail.stateDetail === undefined ? detail.state : `${detail.state}: ${detail.stateDetail}`],
    ["host", detail.hostName],
    ...labelFields(detail),
    ["generation", detail.generation.toString()],
    ["hypervisor", detail.hypervisor],
    ["memory", formatSize(detail.memoryBytes)],
    ...detail.vbds.flatMap((vbd) => vbdFields(vbd, files.get(vbd.name))),
    ...(detail.cards ?? []).map((card): [string, string] => [`network ${card.network}`, cardWords(card)]),
    ["replicas behind", formatReplicas(detail) || undefined],
    ...(detail.protection ?? []).map((copy): [string, string] => ["replicated to", formatProtection(copy)]),
    ...restartFields(detail.restart),
    ["migration", migration && `${migration.fromName} to ${migration.toName}: ${formatProgress(migration)}`],
    ["last migration", lastHopOf(detail, last)],
    ["backups", detail.backupSchedule && formatSchedule(detail.backupSchedule)],
    ["last backup", detail.backup && formatLastBackup(detail.backup)],
    ...checkFields(detail),
    ["created", detail.createdAt],
    ...Object.entries(guest ?? {}).map(([name, value]): [string, string] => [
      `guest ${name}`,
      formatValue(value),
    ]),
    ...(detail.kept ?? []).map((file): [string, string] => ["kept copy", formatLeftOver(file)]),
    ...(detail.saveWarnings ?? []).map(({ says, remedy }): [string, string] => [
      "NOT SAVED",
      remedy === undefined ? says : `${says}; ${remedy}`,
    ]),
    ...(detail.warnings ?? []).map((warning): [string, string] => ["LITTLE SPACE", warning]),
    ["seen by", formatSeen(detail)],
  ])}\n${printable(detail.advice)}\n`;
}

/**
 * Describes the VM's latest migration, which began the generation `last`. If the source host did not report the
 * duration, the text says how to query it there.
 */
function lastHopOf(
  { name, lastHop, lastMove }: DomainDetail,
  last: HistoryRow | undefined,
): string | undefined {
  if (last?.hop !== undefined) return costOf(last.hop);
  if (lastMove !== undefined && lastMove.generation > (lastHop?.generation ?? 0)) {
    const { fromName, at } = lastMove;
    return `from ${fromName}, at ${at}; for its cost, type ${toType`sojourn history ${name}`} on ${fromName}`;
  }
  return lastHop && costOf(lastHop);
}

function costOf({ from, rung, downtimeMs, wasOff }: HopReport): string {
  return `from ${from}, ${rung}, ${wasOff ? "while it was off" : `downtime ${formatDuration(downtimeMs)}`}`;
}

function vbdFields(
  { name, sizeBytes }: DomainDetail["vbds"][number],
  file: VbdFile | undefined,
): [string, string][] {
  const size =
    file?.qcow2Bytes === undefined ? formatSize(sizeBytes) : `${formatSize(file.qcow2Bytes)} in qcow2`;
  if (file === undefined) return [[`disk ${name}`, size]];
  const { path, attachment, bytesAllocated, uri } = file;
  const allocated = bytesAllocated === undefined ? "" : `, ${formatSize(bytesAllocated)} allocated`;
  // Name only the slow way. Scripts find every way in the JSON.
  const way = /^\w+, in a window(.*)/.exec(attachment);
  const slow = way === null ? "" : `, through the daemon${way[1]}`;
  const line: [string, string] = [`disk ${name}`, `${size}${allocated}${slow}, ${path}`];
  return uri === undefined ? [line] : [line, ["  to read it", uri]];
}

function formatValue(value: unknown): string {
  return typeof value === "string" ? value : JSON.stringify(value);
}
