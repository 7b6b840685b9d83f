/** One backup of a VM into a folder, from the folder's check to the record of the outcome. */

import { lastingPath, newPath } from "../../config/typed-paths.ts";
import type { Api, ApiEvent, Backup, FolderBackup } from "../../contract/api.ts";
import { type Calls, pointId, reading, recorded, wholeWarnings } from "../../contract/backup-steps.ts";
import { BackupFolder } from "./backup-folder.ts";
import { mountHolding } from "./folder-mount.ts";
import { type PartialBackup, withoutDisks } from "./left-out-disks.ts";

type Request = Api["backup-to"]["params"];

export type FolderRunListener = {
  onEvent(progress: ApiEvent<"backup-to">): void;
  /** The folder's check is over, and the disks are read next. */
  onChecked?(): void;
  warn(warnings: readonly string[]): void;
};

/** `request.folder` may be a path as a user has typed it. */
export async function backUpToFolder(
  daemon: Calls,
  request: Request,
  listener: FolderRunListener,
): Promise<FolderBackup> {
  const made = await recorded(daemon, request.domain, async () => {
    const mount = await mountHolding(await lastingPath(request.folder), request.mount);
    const folder = await BackupFolder.open(await newPath(request.folder));
    try {
      const former = folder.states.map(pointId).at(-1);
      const backup = await fill(daemon, folder, { request, listener });
      const { states, images } = folder;
      const facts = { states, images, ...(former && { former }), ...(mount && { mount }) };
      await daemon.call("after-backup", {
        domain: backup.domain,
        name: backup.name,
        folder: folder.path,
        ...facts,
      });
      return backup;
    } catch (error) {
      throw folder.explained(error);
    } finally {
      await folder.close();
    }
  });
  const { domain, name, point, takenAt, since, whyWhole, isFrozen, notFrozen, notes = [] } = made;
  return {
    domain,
    name,
    point,
    takenAt,
    ...(since !== undefined && { since }),
    ...(whyWhole !== undefined && { whyWhole }),
    ...(isFrozen !== undefined && { isFrozen }),
    ...(notFrozen !== undefined && { notFrozen }),
    folder: made.folder,
    readBytes: made.readBytes,
    checkedBytes: made.checkedBytes,
    ...(made.olderStates && { olderStates: made.olderStates }),
    ...(notes.length > 0 && { notes }),
  };
}

async function fill(
  daemon: Calls,
  folder: BackupFolder,
  { request, listener }: { request: Request; listener: FolderRunListener },
): Promise<Backup & FolderBackup> {
  let doneBytes = 0;
  const onRead = (bytes: number): void => {
    doneBytes += bytes;
    listener.onEvent({ checkedBytes: doneBytes });
  };
  const checkedBytes = await folder.scrub({ isWhole: request.check === true, nowMs: Date.now(), onRead });
  listener.onChecked?.();
  let readBytes = 0;
  let wanted: PartialBackup | undefined;
  const since = folder.base && pointId(folder.base);
  const backup = await reading(daemon, { ...request, since }, async (served) => {
    listener.warn(wholeWarnings(since, served));
    if (!request.replaceNewer) folder.spareNewer(served);
    wanted = await withoutDisks(served, request.without);
    readBytes = await folder.read(wanted, request.keep);
  });
  const lacking = (request.without ?? []).filter((name) => backup.vbds.every((vbd) => vbd.name !== name));
  const notes = [
    ...(backup.notes ?? []),
    ...lacking.map((name) => `${backup.name} has no disk ${name} to leave out`),
    ...(await folder.commit(wanted!)),
  ];
  const olderStates = folder.states.slice(0, -1);
  return {
    ...backup,
    notes,
    folder: folder.path,
    readBytes,
    checkedBytes,
    ...(olderStates.length > 0 && { olderStates }),
  };
}
