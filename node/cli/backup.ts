/** `sojourn backup`: lets a backup program read one snapshot of all of a VM's disks, or writes them to a folder. */

import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { parse } from "node:path";
import type { Command } from "commander";
import { newPath } from "../config/typed-paths.ts";
import type { Api, Backup } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { NodeError } from "../errors/errors.ts";
import { formatSize } from "../system/sizes.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { describeFailure, formatFields, printable, UsageError } from "./output.ts";
import { ProgressLine } from "./progress-line.ts";

type BackupOptions = ApiOptions & {
  point?: string;
  since?: string;
  to?: string;
  run?: string;
  replaceNewer?: boolean;
  check?: boolean;
  quiesce?: boolean;
  forget?: boolean;
};
type Wish = {
  domain: string;
  point?: string | undefined;
  since?: string | undefined;
  quiesce?: boolean | undefined;
};
type Work = (backup: Backup, signal: AbortSignal) => Promise<void>;

export function addBackup(program: Command): void {
  addApiCommand(program, "backup", {
    summary:
      "back up a snapshot of a VM's disks while it runs, from this host's replica or from the VM itself",
    example: "sojourn backup web --to /backup/web",
  })
    .argument("<vm>", "name or id")
    .option("--to <folder>", "keep an image of each disk there; the next time, only what has changed is read")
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
  if (to !== undefined) {
    return recorded(client, domain, async () => {
      const folder = await newPath(to);
      return { ...(await toFolder(client, request, { ...options, folder })), folder };
    });
  }
  const read = async (work: Work): Promise<Backup> => {
    let told: readonly string[] = [];
    const backup = await reading(client, request, (served, signal) => {
      told = served.notes ?? [];
      warn(told);
      return work(served, signal);
    });
    // The reads may have found damage.
    warn(backup.notes?.filter((note) => !told.includes(note)));
    return backup;
  };
  // Without a command to run, we cannot know whether the disks were read. So do not record a backup.
  if (run === undefined) return void (await read(untilInterrupted(options)));
  return recorded(client, domain, async () => {
    const backup = await read(forEachDisk(run));
    process.stderr.write(`${pointText(backup)} was read${freezeText(backup)}\n`);
    return backup;
  });
}

/** Runs a backup, and tells the daemon how it has ended, for `show`, `status` and the metrics. */
async function recorded(
  client: ControlClient,
  domain: string,
  work: () => Promise<Backup & { folder?: string }>,
): Promise<void> {
  // Ignore the error: the daemon is down, and that does not change the backup's result.
  const note = (params: Api["note-backup"]["params"]): Promise<unknown> =>
    client.call("note-backup", params).catch(() => undefined);
  const beganAt = new Date().toISOString();
  const { point, takenAt, isCurrent, folder, ...backup } = await work().catch(async (error: unknown) => {
    await note({ domain, failure: describeFailure(error, "").message.slice(0, 1000) });
    throw error;
  });
  const currentAt = isCurrent && beganAt > takenAt ? beganAt : takenAt;
  await note({ domain: backup.domain, made: { point, takenAt, currentAt, ...(folder && { folder }) } });
}

/**
 * Runs `work` while the daemon serves the disks. Resolves when the daemon confirms that all reads came from one
 * snapshot. If the daemon ends the backup early, `work`'s signal is aborted, and this rejects with the daemon's reason.
 */
async function reading(
  client: ControlClient,
  { domain, point, since, quiesce }: Wish,
  work: Work,
): Promise<Backup> {
  const id = randomUUID();
  const served = Promise.withResolvers<Backup>();
  const over = new AbortController();
  const params = {
    id,
    domain,
    ...(point !== undefined && { point }),
    ...(since !== undefined && { since }),
    ...(quiesce && { quiesce }),
  };
  const confirmed = client.call("backup", params, { onEvent: served.resolve });
  void confirmed.catch(served.reject).finally(() => over.abort());
  const backup = await served.promise;
  if (since !== undefined && backup.since === undefined)
    process.stderr.write(
      `sojourn: it is not known here what has changed since ${printable(since.split("@")[0]!)}, so every block counts as changed${backup.whyWhole === undefined ? "" : `: ${printable(backup.whyWhole)}`}\n`,
    );
  const [done] = await Promise.allSettled([work(backup, over.signal)]);
  const wasEnded = over.signal.aborted;
  // Ignore a failure of `end-backup`: `confirmed` rejects with the same error.
  await client.call("end-backup", { id }).catch(() => undefined);
  const { notes } = await confirmed;
  if (done.status === "rejected") throw done.reason;
  if (wasEnded)
    throw new NodeError("BACKUP_CUT_SHORT", { domain: backup.name, reason: "another program has ended it" });
  return { ...backup, ...(notes && { notes }) };
}

async function toFolder(
  client: ControlClient,
  request: Wish,
  options: BackupOptions & { folder: string },
): Promise<Backup> {
  const { BackupFolder } = await import("../archive/backup/backup-folder.ts");
  const folder = await BackupFolder.open(options.folder);
  try {
    const line = new ProgressLine(`check of ${folder.path}`);
    const checkedBytes = await folder
      .scrub({ isWhole: options.check === true, nowMs: Date.now(), onRead: line.byteCounter() })
      .finally(() => line.end());
    let readBytes = 0;
    const base = folder.base;
    const backup = await reading(client, { ...request, since: base && pointId(base) }, async (served) => {
      if (!options.replaceNewer) folder.spareNewer(served);
      readBytes = await folder.read(served);
    });
    const notes = [...(backup.notes ?? []), ...(await folder.commit(backup))];
    const { domain, name, point, takenAt, since, whyWhole, isFrozen, notFrozen } = backup;
    const what = since === undefined ? "the whole disks" : `what has changed since ${printable(since)}`;
    const result = {
      domain,
      name,
      point,
      takenAt,
      since,
      whyWhole,
      isFrozen,
      notFrozen,
      folder: folder.path,
      readBytes,
      checkedBytes,
    };
    if (!options.json) warn(notes);
    printResult(
      options,
      { ...result, ...(notes.length > 0 && { notes }) },
      () =>
        `${printable(folder.path)} has ${pointText(backup)}; read ${what}, ${formatSize(readBytes)}${freezeText(backup)}\n`,
    );
    return backup;
  } catch (error) {
    throw folder.explained(error);
  } finally {
    await folder.close();
  }
}

function warn(notes: readonly string[] = []): void {
  for (const note of notes) process.stderr.write(`sojourn: ${printable(note)}\n`);
}

/** Identifies a recovery point uniquely. Its name is not enough: a host whose data folder was restored reuses names. */
function pointId({ point, takenAt }: Pick<Backup, "point" | "takenAt">): string {
  return `${point}@${takenAt}`;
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

function freezeText({ isFrozen, notFrozen }: Backup): string {
  if (isFrozen === undefined) return "";
  return `; its file systems were ${isFrozen ? "" : "not "}frozen${notFrozen === undefined ? "" : `: ${printable(notFrozen)}`}`;
}

function pointText({ name, point, takenAt }: Backup): string {
  return `point ${point} of ${printable(name)} (${takenAt.slice(0, 19).replace("T", " ")} UTC)`;
}
