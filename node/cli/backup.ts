/** `sojourn backup`: lets a backup program read one snapshot of all of a VM's disks, or writes them to a folder. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { parse } from "node:path";
import type { Command } from "commander";
import type { Backup, FolderBackup } from "../contract/api.ts";
import { pointId, reading, recorded, type Wish, type Work, wholeWarnings } from "../contract/backup-steps.ts";
import type { ControlClient } from "../contract/client.ts";
import { NodeError } from "../errors/errors.ts";
import { formatSize } from "../system/sizes.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { locate, pathOn } from "./other-host.ts";
import { formatFields, printable, UsageError } from "./output.ts";
import { ProgressLine } from "./progress-line.ts";

type BackupOptions = ApiOptions & {
  point?: string;
  since?: string;
  to?: string;
  on?: string;
  run?: string;
  replaceNewer?: boolean;
  check?: boolean;
  quiesce?: boolean;
  forget?: boolean;
};
export function addBackup(program: Command): void {
  addApiCommand(program, "backup", {
    summary:
      "back up a snapshot of a VM's disks while it runs, from this host's replica or from the VM itself",
    example: "sojourn backup web --to /backup/web",
  })
    .argument("<vm>", "name or id")
    .option("--to <folder>", "keep an image of each disk there; the next time, only what has changed is read")
    .option("--on <host>", "with --to: back up that host's replica, into a folder of that host")
    .option(
      "--run <command>",
      "run this with bash for each disk, with $URI, $VBD, $FORMAT, $SIZE, $POINT and $POINT_ID set",
    )
    .option(
      "--point <point>",
      "this recovery point of this host's replica, however old it is (default: the newest)",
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
    .action((domain: string, options: BackupOptions) => {
      const { to, run, point, since, quiesce } = options;
      if (to !== undefined && run !== undefined) throw new UsageError("use either --to or --run");
      if (to !== undefined && since !== undefined)
        throw new UsageError(
          "--since cannot be combined with --to: the folder records its last backup itself",
        );
      if (to === undefined && options.replaceNewer) throw new UsageError("--replace-newer needs --to");
      if (to === undefined && options.on !== undefined) throw new UsageError("--on needs --to");
      if (to === undefined && options.check) throw new UsageError("--check needs --to");
      if (to === "" || run === "") throw new UsageError(`--${to === "" ? "to" : "run"} is empty`);
      if (options.forget && [to, run, point, since, quiesce].some((each) => each !== undefined))
        throw new UsageError("--forget makes no backup, so it takes no other option");
      return withClient(options, (client) => backUp(client, { domain, point, since, quiesce }, options));
    });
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
  const { to, on: onHost, point, quiesce, check, replaceNewer } = options;
  const request = {
    domain,
    ...(point !== undefined && { point }),
    ...(quiesce && { quiesce }),
    ...(check && { check }),
    ...(replaceNewer && { replaceNewer }),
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
  const { folder, since, readBytes, notes } = backup;
  const what = since === undefined ? "the whole disks" : `what has changed since ${printable(since)}`;
  if (!options.json) warn(notes);
  printResult(
    options,
    backup,
    () =>
      `${printable(folder)} has ${pointText(backup)}; read ${what}, ${formatSize(readBytes)}${freezeText(backup)}\n`,
  );
}

function warn(notes: readonly string[] = []): void {
  for (const note of notes) process.stderr.write(`sojourn: ${printable(note)}\n`);
}

/** Returns the disks and their base images. An image refers to its base by the file name `NAME.FORMAT`. */
function disksOf({ vbds, layers = [] }: Backup): Omit<Backup["vbds"][number], "changedBytes">[] {
  const bases = layers.filter(({ isBase }) => isBase);
  return [...vbds, ...bases.map((layer) => ({ ...layer, name: parse(layer.file).name }))];
}

function forEachDisk(command: string): Work {
  return async (backup) => {
    const { name: domain, point, takenAt } = backup;
    for (const { name, format, uri, sizeBytes } of disksOf(backup)) {
      const env = {
        ...process.env,
        URI: uri,
        VBD: name,
        FORMAT: format,
        SIZE: String(sizeBytes),
        POINT: point,
        POINT_ID: pointId({ point, takenAt }),
      };
      // With `pipefail`, the command fails if the NBD reader fails, even if the rest of the pipe succeeds.
      const child = spawn("bash", ["-e", "-o", "pipefail", "-c", command], { stdio: "inherit", env });
      const [code, signal] = (await once(child, "exit")) as [number | null, string | null];
      if (code !== 0)
        throw new NodeError("BACKUP_CUT_SHORT", {
          domain,
          reason: `the command for ${name} ended with ${signal ?? `exit code ${code}`}`,
        });
    }
  };
}

function untilInterrupted(options: ApiOptions): Work {
  return async (backup, signal) => {
    const stopped = Promise.race(["SIGINT", "SIGTERM"].map((name) => once(process, name, { signal })));
    const disks = formatFields(disksOf(backup).map(({ name, uri }) => [name, uri]));
    printResult(
      options,
      backup,
      () => `serving ${pointText(backup)}, read-only, until Ctrl-C${freezeText(backup)}\n${disks}`,
    );
    await stopped;
  };
}

function freezeText({ isFrozen, notFrozen }: Backup | FolderBackup): string {
  if (isFrozen === undefined) return "";
  return `; its file systems were ${isFrozen ? "" : "not "}frozen${notFrozen === undefined ? "" : `: ${printable(notFrozen)}`}`;
}

function pointText({ name, point, takenAt }: Backup | FolderBackup): string {
  return `point ${point} of ${printable(name)} (${takenAt.slice(0, 19).replace("T", " ")} UTC)`;
}
