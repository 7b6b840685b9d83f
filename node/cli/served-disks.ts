/** Lets the user, or a command of theirs, read the disks that `sojourn backup` serves over NBD. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { parse } from "node:path";
import { lastingPath } from "../config/typed-paths.ts";
import type { FolderBackup } from "../contract/api.ts";
import { pointId, type ServedState, type Work } from "../contract/backup-steps.ts";
import { NodeError } from "../errors/errors.ts";
import { closing } from "../system/closing.ts";
import { type ApiOptions, printResult } from "./command.ts";
import { formatFields, printable } from "./output.ts";

/** Serves a state of a backup folder in this process. No backup can write to the folder meanwhile. */
export async function readFolder(
  from: string,
  options: ApiOptions & { point?: string; run?: string },
): Promise<void> {
  const { openFolder } = await import("../archive/backup/folder-source.ts");
  const { serveFolder } = await import("../archive/backup/folder-server.ts");
  const { point, run } = options;
  await closing(async (later) => {
    const source = await openFolder(await lastingPath(from), later, { point });
    const served = await serveFolder(source, later);
    warn(served.notes);
    const over = new AbortController();
    later({ close: () => over.abort() });
    const work = run === undefined ? untilInterrupted(options) : forEachDisk(run);
    await work(served, over.signal).finally(() => source.refuseDamaged());
  });
}

export function warn(notes: readonly string[] = []): void {
  for (const note of notes) process.stderr.write(`sojourn: ${printable(note)}\n`);
}

/** Returns the disks and their base images. An image refers to its base by the file name `NAME.FORMAT`. */
function disksOf({ vbds, layers = [] }: ServedState): ServedState["vbds"] {
  const bases = layers.filter(({ isBase }) => isBase);
  return [...vbds, ...bases.map((layer) => ({ ...layer, name: parse(layer.file).name }))];
}

export function forEachDisk(command: string): Work<ServedState> {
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

export function untilInterrupted(options: ApiOptions): Work<ServedState> {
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

export function freezeText({ isFrozen, notFrozen }: ServedState | FolderBackup): string {
  if (isFrozen === undefined) return "";
  return `; its file systems were ${isFrozen ? "" : "not "}frozen${notFrozen === undefined ? "" : `: ${printable(notFrozen)}`}`;
}

export function pointText({ name, point, takenAt }: ServedState | FolderBackup): string {
  return `point ${point} of ${printable(name)} (${takenAt.slice(0, 19).replace("T", " ")} UTC)`;
}
