/** `sojourn check`: checks and mends the stored copies of a VM. The exit code is 0 only if all are sound afterwards. */

import { type Command, Option } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { CheckReport, CopyCheck, ResolvedConflicts } from "../contract/api.ts";
import { isProved, nameOfCopy, remedyOf, sentenceOf } from "../contract/check-words.ts";
import type { ControlClient } from "../contract/client.ts";
import { formatSize } from "../system/sizes.ts";
import { addFolderOptions, checkFolder, type FolderOptions } from "./check-folder.ts";
import { addApiCommand, printResult, withClient } from "./command.ts";
import { tellingWhatGoesOn } from "./interrupted.ts";
import { type Column, formatTable, printable, UsageError } from "./output.ts";
import { ProgressLine } from "./progress-line.ts";
import { labelOption, onlyName, type SelectOptions } from "./selection.ts";
import { type Done, forSeveral } from "./several.ts";

type Options = FolderOptions & SelectOptions & { putBack?: boolean; unverified?: boolean; accept?: boolean };

const COLUMNS: readonly Column<CopyCheck>[] = [
  { title: "HOST", cell: ({ hostName }) => hostName },
  { title: "WHAT", cell: nameOfCopy },
  { title: "READ", align: "right", cell: ({ readBytes }) => sizeOrNothing(readBytes) },
  { title: "COMPARED WITH VM", align: "right", cell: ({ comparedBytes }) => sizeOrNothing(comparedBytes) },
  { title: "RESULT", cell: resultOf },
];

export function addCheck(program: Command): void {
  const command = addApiCommand(program, "check", {
    summary: "check all that the hosts store of a VM against its checksums and against the VM, and mend it",
    example: "sojourn check web",
  })
    .argument("[vm...]", "name or id; not with --from")
    .addOption(labelOption())
    .option("--put-back", "after a conflict: write the blocks that were kept aside to the stopped VM's disks")
    .option(
      "--unverified",
      "with --put-back: also write blocks that no checksum shows to be sound, and replace blocks that match their checksums",
    )
    .addOption(
      new Option("--accept", "after a conflict: accept the VM's disks as they are").conflicts("putBack"),
    );
  addFolderOptions(command).action((names: string[], options: Options) => {
    const hasVm = names.length > 0 || options.label !== undefined;
    if (options.unverified && !options.putBack) throw new UsageError("--unverified needs --put-back");
    const resolves = options.putBack || options.accept;
    if (options.from !== undefined && (hasVm || resolves))
      throw new UsageError("--from checks only a folder: leave out the VM, --put-back and --accept");
    if (options.from !== undefined || options.sample !== undefined) return checkFolder(options);
    if (!hasVm) throw new UsageError("say what to check: a VM, or --from FOLDER");
    const only = onlyName(names, options);
    if (only !== undefined)
      return withClient(options, (client) => (resolves ? resolve : check)(client, only, options));
    if (resolves) throw new UsageError("--put-back and --accept decide about one VM's data: name one VM");
    return forSeveral(names, options, {
      past: "passed the check",
      atOnce: 1,
      run: async (client, { id, name }): Promise<Done> => {
        const result = await runCheck(client, { domain: id }, { ...options, name });
        return { result, ok: result.ok, text: `${printable(name)}:\n${formatReport(result)}\n` };
      },
    });
  });
}

async function check(client: ControlClient, domain: string, options: Options): Promise<void> {
  const report = await runCheck(client, { domain }, options);
  printResult(options, report, formatReport);
  if (!report.ok) process.exitCode = 1;
}

/** Runs the check and shows its progress. */
export function runCheck(
  client: ControlClient,
  params: { domain: string; host?: string },
  options: { json?: boolean; name?: string },
): Promise<CheckReport> {
  const line = new ProgressLine(`checking ${options.name ?? params.domain}`);
  const checking = client.call("check", params, {
    onEvent: ({ doneBytes, totalBytes, waitsForPoint }) => {
      const wait = waitsForPoint ? "; waits for a recovery point to arrive" : "";
      if (!options.json) line.show(() => `${formatSize(doneBytes)} of ${formatSize(totalBytes)}${wait}`);
    },
  });
  return tellingWhatGoesOn(
    () => "the check goes on within each host's rate limit; `sojourn status` reports any damage",
    () => checking.finally(() => line.end()),
  );
}

async function resolve(client: ControlClient, domain: string, options: Options): Promise<void> {
  const how = options.putBack ? "put-back" : "accept";
  const result = await client.call("resolve-conflicts", {
    domain,
    how: options.unverified ? "put-back-unverified" : how,
  });
  printResult(options, result, () => formatResolved(result, how));
  if (result.unheard.length > 0 || result.unverifiedBytes > 0) process.exitCode = 1;
}

export function formatReport({ name, copies }: CheckReport): string {
  if (copies.length > 0) return formatTable(COLUMNS, copies) + textOf(copies.flatMap(detailsOf));
  const protect = toType`sojourn protect ${name} --on HOST`;
  return textOf([`nothing to check: ${name} has no replica yet; ${protect} makes one`]);
}

function resultOf(copy: CopyCheck): string {
  const { verdict, problem } = copy;
  if (verdict === "not-checked") return "not checked";
  if (problem !== undefined) return `${verdict}, but the check is incomplete`;
  return isProved(copy) ? verdict : `${verdict}, as far as it can be checked`;
}

function detailsOf(copy: CopyCheck): string[] {
  const { hostName, findings, problem, notes = [] } = copy;
  const found = findings.flatMap((finding) => {
    const remedy = remedyOf(copy, finding);
    return [sentenceOf(copy, finding), ...(remedy === undefined ? [] : [`  remedy: ${remedy}`])];
  });
  const remarks = problem === undefined ? notes : [problem, ...notes];
  return [...found, ...remarks.map((text) => `${nameOfCopy(copy)} on ${hostName}: ${text}`)];
}

function formatResolved(result: ResolvedConflicts, how: "put-back" | "accept"): string {
  const { name, resolvedBytes, overwrittenBytes, unverifiedBytes, unheard } = result;
  const size = formatSize(resolvedBytes);
  const lines = [
    how === "accept" ? `accepted ${size} as ${name} has it` : `put ${size} back into the disks of ${name}`,
    ...unheard.map(
      (host) => `${host} does not answer, and keeps its conflicts; type this again when it is back`,
    ),
  ];
  if (overwrittenBytes > 0)
    lines.push(`${formatSize(overwrittenBytes)} was overwritten since the check, and stays`);
  if (unverifiedBytes > 0)
    lines.push(
      `${formatSize(unverifiedBytes)} was not put back, because no checksum shows that the copy is right and the VM wrong; ${toType`sojourn check ${name} --accept`} keeps the VM's side, and --unverified takes the copy's`,
    );
  return textOf(lines);
}

function sizeOrNothing(bytes: number | undefined): string {
  return bytes === undefined ? "" : formatSize(bytes);
}

function textOf(lines: readonly string[]): string {
  return lines.map((line) => `${printable(line)}\n`).join("");
}
