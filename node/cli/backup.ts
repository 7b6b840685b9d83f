/** `sojourn backup`: lets a backup program read all disks of a domain as of one instant, or writes them to a folder. */

import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { resolve } from "node:path";
import type { Command } from "commander";
import type { Backup } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { NodeError } from "../errors/errors.ts";
import { formatSize } from "../system/sizes.ts";
import { type ApiOptions, addApiCommand, printResult, withClient } from "./command.ts";
import { formatFields, printable, UsageError } from "./output.ts";

type BackupOptions = ApiOptions & {
  point?: string;
  since?: string;
  to?: string;
  run?: string;
  replaceNewer?: boolean;
};
type Wish = { domain: string; point?: string | undefined; since?: string | undefined };

export function addBackup(program: Command): void {
  addApiCommand(program, "backup", {
    summary:
      "read all disks of a domain as of one instant while it runs, from this host's copy or from the domain itself",
    example: "sojourn backup web --to /backup/web",
  })
    .argument("<domain>", "name or id")
    .option("--to <folder>", "keep an image of each disk there; the next time, only what has changed is read")
    .option(
      "--run <command>",
      "run this with bash for each disk, with $URI, $VBD, $FORMAT, $SIZE, $POINT and $POINT_ID set",
    )
    .option("--point <point>", "this point of this host's replica, however old it is (default: the newest)")
    .option("--replace-newer", "with --to: replace the folder's backup even if it is newer than this point")
    .option(
      "--since <point>",
      "the $POINT_ID of an earlier backup: NBD's context x-sojourn:changed has what was written since",
    )
    .addHelpText("after", "\nWithout --to and --run, it serves the disks over NBD, read-only, until Ctrl-C.")
    .action((domain: string, options: BackupOptions) => {
      const { to, run, point, since } = options;
      if (to !== undefined && run !== undefined) throw new UsageError("use either --to or --run");
      if (to !== undefined && since !== undefined)
        throw new UsageError("--to takes no --since: the folder names its point");
      if (to === undefined && options.replaceNewer) throw new UsageError("--replace-newer is for --to");
      if (to === "" || run === "") throw new UsageError(`--${to === "" ? "to" : "run"} is empty`);
      return withClient(options, async (client) => {
        if (to !== undefined) return toFolder(client, { domain, point }, { ...options, folder: resolve(to) });
        const work = run === undefined ? untilInterrupted(options) : forEachDisk(run);
        const backup = await reading(client, { domain, point, since }, (served, signal) => {
          warn(served.notes);
          return work(served, signal);
        });
        if (run !== undefined) process.stderr.write(`${pointText(backup)} was read\n`);
      });
    });
}

/**
 * Runs `work` while the daemon serves the disks. Resolves when the daemon confirms that all reads were of one instant. If
 * the daemon ends the backup early, `work`'s signal is aborted, and this rejects with the daemon's reason.
 */
async function reading(
  client: ControlClient,
  { domain, point, since }: Wish,
  work: (backup: Backup, signal: AbortSignal) => Promise<void>,
): Promise<Backup> {
  const id = randomUUID();
  const served = Promise.withResolvers<Backup>();
  const over = new AbortController();
  const params = { id, domain, ...(point !== undefined && { point }), ...(since !== undefined && { since }) };
  const confirmed = client.call("backup", params, { onEvent: served.resolve });
  void confirmed.catch(served.reject).finally(() => over.abort());
  const backup = await served.promise;
  if (since !== undefined && backup.since === undefined)
    process.stderr.write(
      `sojourn: it is not known here what has changed since ${printable(since.split("@")[0]!)}, so every block counts as changed\n`,
    );
  const [done] = await Promise.allSettled([work(backup, over.signal)]);
  const wasEnded = over.signal.aborted;
  // Ignore a failure of `end-backup`: `confirmed` rejects with the same error.
  await client.call("end-backup", { id }).catch(() => undefined);
  await confirmed;
  if (done.status === "rejected") throw done.reason;
  if (wasEnded)
    throw new NodeError("BACKUP_CUT_SHORT", { domain: backup.name, reason: "another program has ended it" });
  return backup;
}

async function toFolder(
  client: ControlClient,
  wish: Wish,
  options: BackupOptions & { folder: string },
): Promise<void> {
  const { BackupFolder } = await import("../data/backup/backup-folder.ts");
  const folder = await BackupFolder.open(options.folder);
  try {
    let readBytes = 0;
    const base = folder.base;
    const backup = await reading(client, { ...wish, since: base && pointId(base) }, async (served) => {
      if (!options.replaceNewer) folder.refuseOlder(served);
      readBytes = await folder.read(served);
    });
    const notes = [...(backup.notes ?? []), ...(await folder.commit(backup))];
    const { domain, name, point, takenAt, since } = backup;
    const what = since === undefined ? "the whole disks" : `what has changed since ${printable(since)}`;
    const result = { domain, name, point, takenAt, since, folder: folder.path, readBytes };
    if (!options.json) warn(notes);
    printResult(
      options,
      { ...result, ...(notes.length > 0 && { notes }) },
      () => `${printable(folder.path)} has ${pointText(backup)}; read ${what}, ${formatSize(readBytes)}\n`,
    );
  } catch (error) {
    throw folder.explained(error);
  } finally {
    await folder.close();
  }
}

function warn(notes: readonly string[] = []): void {
  for (const note of notes) process.stderr.write(`sojourn: ${printable(note)}\n`);
}

/** Names a point without doubt: a host whose data folder was restored uses the names of points a second time. */
function pointId({ point, takenAt }: Pick<Backup, "point" | "takenAt">): string {
  return `${point}@${takenAt}`;
}

function forEachDisk(command: string): (backup: Backup, signal: AbortSignal) => Promise<void> {
  return async ({ name: domain, point, takenAt, vbds }) => {
    for (const { name, format, uri, sizeBytes } of vbds) {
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

function untilInterrupted(options: ApiOptions): (backup: Backup, signal: AbortSignal) => Promise<void> {
  return async (backup, signal) => {
    const stopped = Promise.race(["SIGINT", "SIGTERM"].map((name) => once(process, name, { signal })));
    const disks = formatFields(backup.vbds.map(({ name, uri }) => [name, uri]));
    printResult(options, backup, () => `serving ${pointText(backup)}, read-only, until Ctrl-C\n${disks}`);
    await stopped;
  };
}

function pointText({ name, point, takenAt }: Backup): string {
  return `point ${point} of ${printable(name)} (${takenAt.slice(0, 19).replace("T", " ")} UTC)`;
}
