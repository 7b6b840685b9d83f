/** `sojourn check --from`: reads a backup folder against its checksums. It needs no daemon. */

import { type Command, InvalidArgumentError } from "commander";
import { toType } from "../../protocol/command-text.ts";
import type { FolderReport } from "../archive/backup/folder-report.ts";
import { lastingPath } from "../config/typed-paths.ts";
import { statesText } from "../system/local-time.ts";
import { formatSize } from "../system/sizes.ts";
import { type ApiOptions, printResult } from "./command.ts";
import { printable, UsageError } from "./output.ts";
import { ProgressLine } from "./progress-line.ts";

export type FolderOptions = ApiOptions & { from?: string; sample?: number };

export function addFolderOptions(command: Command): Command {
  return command
    .option(
      "--from <folder>",
      "check a folder that `backup --to` has written; needs no daemon, and changes nothing",
    )
    .option("--sample <percent>", "with --from: read only a random part of the data, such as 5%", percent);
}

function percent(text: string): number {
  const value = /^\d+(\.\d+)?%$/.test(text) ? Number.parseFloat(text) : 0;
  if (value <= 0 || value > 100)
    throw new InvalidArgumentError("write a share above 0% and up to 100%, such as 5%");
  return value;
}

export async function checkFolder(options: FolderOptions): Promise<void> {
  const { from, sample = 100 } = options;
  if (!from) throw new UsageError(from === undefined ? "--sample needs --from" : "--from is empty");
  const { reportOn } = await import("../archive/backup/folder-report.ts");
  const line = new ProgressLine(`check of ${from}`);
  const report = await reportOn(await lastingPath(from), {
    share: sample / 100,
    onRead: line.byteCounter(),
  }).finally(() => line.end());
  printResult(options, report, () =>
    [
      ...linesOf(report, sample),
      ...(report.doubted ?? []).map((text) => `note: ${text}`),
      ...report.differed.map(differedText),
    ]
      .map((text) => `${printable(text)}\n`)
      .join(""),
  );
  if (!report.ok) process.exitCode = 1;
}

function differedText(file: string): string {
  return `note: ${file} has blocks of an earlier backup that differed from the VM; delete it if the guest's files are sound`;
}

function linesOf(
  { folder, name, point, takenAt, files, damage, isComplete, takesBackups, history }: FolderReport,
  sample: number,
): string[] {
  const backUp = toType`sojourn backup ${name ?? "VM"} --to ${folder} --check`;
  if (damage.length > 0) {
    const mend = takesBackups ? `${backUp} mends it with a new backup` : "back the VM up to another folder";
    const salvage =
      name === undefined
        ? "`sojourn create` makes a new one of the images"
        : `${toType`sojourn restore ${name} --from ${folder} --salvage`} takes the rest`;
    const remedy = history?.isImageSound
      ? "the newest state is sound; `sojourn restore` with --point and --salvage takes the rest of an affected one"
      : `${mend}; if the VM is lost, ${salvage}`;
    return [`${folder} is damaged:`, ...damage.map((text) => `  - ${text}`), remedy];
  }
  const older = history?.states.length ? `, and the older states of ${statesText(history.states)}` : "";
  const backup = `point ${point} of ${name} (${takenAt?.slice(0, 19).replace("T", " ")} UTC)${older}`;
  const read = formatSize(files.reduce((sum, { readBytes }) => sum + readBytes, history?.readBytes ?? 0));
  if (isComplete) return [`${folder} is sound: ${backup}; read ${read}`];
  const unknown = files.filter(({ unknownBytes }) => unknownBytes > 0);
  return [
    `${folder} was checked only in part, and no damage was found: ${backup}; read ${read}${sample < 100 ? `, a sample of ${sample}%` : ""}`,
    ...unknown.map(
      ({ file, unknownBytes }) => `  - ${formatSize(unknownBytes)} of ${file} have no checksums`,
    ),
    ...(unknown.length > 0 ? [`${backUp} compares them with the VM, and adds the checksums`] : []),
  ];
}
