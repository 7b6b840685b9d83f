/** `sojourn backup`: lets a backup program read one snapshot of all of a VM's disks, or writes them to a folder. */

import { type Command, InvalidArgumentError, Option } from "commander";
import type { Backup, FolderBackup } from "../contract/api.ts";
import { reading, recorded, type Wish, type Work, wholeWarnings } from "../contract/backup-steps.ts";
import type { ControlClient } from "../contract/client.ts";
import { KEEP_RULE, keepText, parseKeep } from "../system/retention.ts";
import { formatSize } from "../system/sizes.ts";
import { backupInterval, type ScheduleOptions, scheduleBackups, timeOfDay } from "./backup-schedule.ts";
import { addApiCommand, printResult, withClient } from "./command.ts";
import { formatCount } from "./format.ts";
import { locate, pathOn } from "./other-host.ts";
import { printable, UsageError } from "./output.ts";
import { ProgressLine } from "./progress-line.ts";
import { forEachDisk, freezeText, pointText, readFolder, untilInterrupted, warn } from "./served-disks.ts";

type BackupOptions = ScheduleOptions & {
  point?: string;
  since?: string;
  on?: string;
  run?: string;
  replaceNewer?: boolean;
  check?: boolean;
  forget?: boolean;
  from?: string;
};

export function addBackup(program: Command): void {
  addApiCommand(program, "backup", {
    summary:
      "back up a snapshot of a VM's disks while it runs, from this host's replica or from the VM itself",
    example: "sojourn backup web --to /backup/web",
  })
    .argument("[vm]", "name or id")
    .option("--to <folder>", "keep an image of each disk there; the next time, only what has changed is read")
    .option(
      "--keep <rule>",
      "with --to: from now on keep older states, such as 7d,4w,6m; 1 keeps only the newest",
      keepRule,
    )
    .option(
      "--without <disks>",
      'with --to: leave these disks out, separated by commas; "" for none',
      diskNames,
    )
    .addOption(
      scheduling(
        "--every <duration>",
        "let the VM's host do that by itself, wherever the VM moves, as with 1d",
      ).argParser(backupInterval),
    )
    .addOption(
      scheduling("--at <time>", "with --every: at this local time of day, as with 02:00").argParser(
        timeOfDay,
      ),
    )
    .addOption(scheduling("--all", "schedule all VMs of the cluster, also later ones, each to FOLDER/NAME"))
    .addOption(
      scheduling("--off", "end the schedule; no backup is deleted").conflicts([
        "to",
        "every",
        "at",
        "keep",
        "quiesce",
      ]),
    )
    .addOption(
      new Option(
        "--from <folder>",
        "serve a state of that backup folder instead of a VM; needs no daemon",
      ).conflicts([...["to", "since", "quiesce", "forget"]]),
    )
    .option("--on <host>", "with --to: back up that host's replica, into a folder of that host")
    .option(
      "--run <command>",
      "run this with bash for each disk, with $URI, $VBD, $FORMAT, $SIZE, $POINT and $POINT_ID set",
    )
    .option(
      "--point <point>",
      "this recovery point of this host's replica, however old it is; with --from, a point or a date (default: the newest)",
    )
    .option(
      "--replace-newer",
      "with --to: replace the folder's backup even if it is newer than this recovery point",
    )
    .option(
      "--check",
      "with --to: check and mend the whole folder (default: a slice, so that all is read in 30 days)",
    )
    .option(
      "--since <point>",
      "the $POINT_ID of an earlier backup: NBD's context x-sojourn:changed has what was written since",
    )
    .option(
      "--quiesce",
      "fail if the guest's file systems cannot be frozen (default: freeze them if its agent answers)",
    )
    .option("--forget", "make no backup, and stop reporting this VM's backups so far as old or failed")
    .addHelpText("after", "\nWithout --to and --run, it serves the disks over NBD, read-only, until Ctrl-C.")
    .action((domain: string | undefined, options: BackupOptions) => {
      const { to, run, point, since, quiesce, from } = options;
      if (to !== undefined && run !== undefined) throw new UsageError("use either --to or --run");
      if (to !== undefined && since !== undefined)
        throw new UsageError(
          "--since cannot be combined with --to: the folder records its last backup itself",
        );
      if (to === undefined && options.replaceNewer) throw new UsageError("--replace-newer needs --to");
      if (to === undefined && options.on !== undefined) throw new UsageError("--on needs --to");
      if (to === undefined && options.check) throw new UsageError("--check needs --to");
      if (from === "") throw new UsageError("--from is empty");
      if (to === "" || run === "") throw new UsageError(`--${to === "" ? "to" : "run"} is empty`);
      if (options.forget && [to, run, point, since, quiesce].some((each) => each !== undefined))
        throw new UsageError("--forget makes no backup, so it takes no other option");
      if (from !== undefined && domain !== undefined)
        throw new UsageError("--from takes no VM: the folder says whose backup it has");
      if (from !== undefined) return readFolder(from, options);
      const { all = false, every, at, off } = options;
      const terms = options.keep ?? options.without;
      if (all === (domain !== undefined)) throw new UsageError("name one VM, or add --all with --every");
      // Without --to, these options can only mean those of the schedule.
      if (
        domain === undefined ||
        (every ?? at ?? off) !== undefined ||
        (terms !== undefined && (to ?? run) === undefined)
      )
        return withClient(options, (client) => scheduleBackups(client, domain, options));
      if (to === undefined && terms !== undefined) throw new UsageError("--keep and --without need --to");
      return withClient(options, (client) => backUp(client, { domain, point, since, quiesce }, options));
    });
}

function scheduling(flags: string, description: string): Option {
  return new Option(flags, description).conflicts([
    "from",
    "on",
    "run",
    "point",
    "since",
    "replaceNewer",
    "check",
    "forget",
  ]);
}

function diskNames(text: string): string[] {
  return text.split(",").flatMap((name) => name.trim() || []);
}

function keepRule(text: string): string {
  const keep = parseKeep(text);
  if (keep === undefined) throw new InvalidArgumentError(KEEP_RULE);
  return keepText(keep);
}

async function backUp(client: ControlClient, request: Wish, options: BackupOptions): Promise<void> {
  const { domain } = request;
  const { to, run, forget } = options;
  if (forget) {
    const done = await client.call("note-backup", { domain, forget });
    return printResult(
      options,
      done,
      () => `the backups of ${printable(domain)} so far are no longer reported\n`,
    );
  }
  if (to !== undefined) return toFolder(client, domain, { ...options, to });
  const read = async (work: Work): Promise<Backup> => {
    let told: readonly string[] = [];
    const backup = await reading(client, request, (served, signal) => {
      told = served.notes ?? [];
      warn([...wholeWarnings(request.since, served), ...told]);
      return work(served, signal);
    });
    // The reads may have found damage.
    warn(backup.notes?.filter((note) => !told.includes(note)));
    return backup;
  };
  // Without a command to run, we cannot know whether the disks were read. So do not record a backup.
  if (run === undefined) return void (await read(untilInterrupted(options)));
  await recorded(client, domain, async () => {
    const backup = await read(forEachDisk(run));
    process.stderr.write(`${pointText(backup)} was read${freezeText(backup)}\n`);
    return backup;
  });
}

/** On this host, the command opens the folder itself, with its user's permissions. */
async function toFolder(
  client: ControlClient,
  domain: string,
  options: BackupOptions & { to: string },
): Promise<void> {
  const { to, on: onHost, point, quiesce, check, replaceNewer, keep, without } = options;
  const request = {
    domain,
    ...(point !== undefined && { point }),
    ...(quiesce && { quiesce }),
    ...(check && { check }),
    ...(replaceNewer && { replaceNewer }),
    ...(keep !== undefined && { keep }),
    ...(without && { without }),
  };
  const { ownerName, hasCopy } = await locate(client, domain);
  const there = onHost ?? (hasCopy ? undefined : ownerName);
  const line = new ProgressLine(`check of ${to}`);
  const onEvent = ({ checkedBytes }: { checkedBytes: number }): void =>
    line.show(() => `${formatSize(checkedBytes)} read`);
  const run = async (): Promise<FolderBackup> => {
    if (there !== undefined)
      return client.call("backup-to", { ...request, folder: pathOn(there, to) }, { onHost, onEvent });
    const { backUpToFolder } = await import("../archive/backup/folder-run.ts");
    return backUpToFolder(client, { ...request, folder: to }, { onEvent, onChecked: () => line.end(), warn });
  };
  const backup = await run().finally(() => line.end());
  const { folder, since, readBytes, notes, olderStates = [] } = backup;
  const older =
    olderStates.length === 0 ? "" : `; it keeps ${formatCount(olderStates.length, "older state")}`;
  const what = since === undefined ? "the whole disks" : `what has changed since ${printable(since)}`;
  if (!options.json) warn(notes);
  printResult(
    options,
    backup,
    () =>
      `${printable(folder)} has ${pointText(backup)}; read ${what}, ${formatSize(readBytes)}${freezeText(backup)}${older}\n`,
  );
}
