/** The calls of one backup, whichever process reads the disks. */

import { randomUUID } from "node:crypto";
import { NodeError } from "../errors/errors.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import type { Api, Backup } from "./api.ts";
import type { ControlClient } from "./client.ts";

export type Calls = Pick<ControlClient, "call">;
export type Wish = {
  domain: string;
  point?: string | undefined;
  since?: string | undefined;
  quiesce?: boolean | undefined;
};
export type Work<Served = Backup> = (backup: Served, signal: AbortSignal) => Promise<void>;

type ServedFile = Pick<Backup["vbds"][number], "format" | "sizeBytes" | "uri">;

/** The disks that the daemon serves of a VM, or the command of a backup folder. */
export type ServedState = Pick<Backup, "name" | "point" | "takenAt" | "isFrozen" | "notFrozen" | "notes"> & {
  vbds: readonly (ServedFile & { name: string })[];
  layers?: readonly (ServedFile & { file: string; isBase: boolean })[];
};

export function nbdUri(exportName: string, socketPath: string): string {
  return `nbd+unix:///${exportName}?socket=${encodeURIComponent(socketPath).replaceAll("%2F", "/")}`;
}

/** Runs a backup, and tells the daemon how it has ended, for `show`, `status` and the metrics. */
export async function recorded<Made extends Backup & { folder?: string }>(
  client: Calls,
  domain: string,
  work: () => Promise<Made>,
): Promise<Made> {
  // Ignore the error: the daemon is down, and that does not change the backup's result.
  const note = (params: Api["note-backup"]["params"]): Promise<unknown> =>
    client.call("note-backup", params).catch(() => undefined);
  const beganAt = new Date().toISOString();
  const backup = await work().catch(async (error: unknown) => {
    await note({ domain, failure: nodeErrorOf(error).message.slice(0, 1000) });
    throw error;
  });
  const { point, takenAt, isCurrent, folder } = backup;
  const currentAt = isCurrent && beganAt > takenAt ? beganAt : takenAt;
  await note({ domain: backup.domain, made: { point, takenAt, currentAt, ...(folder && { folder }) } });
  return backup;
}

/**
 * Runs `work` while the daemon serves the disks. Resolves when the daemon confirms that all reads came from one
 * snapshot. If the daemon ends the backup early, `work`'s signal is aborted, and this rejects with the daemon's reason.
 */
export async function reading(
  client: Calls,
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

/** Returns the warning that an incremental backup has become a full one; nothing if it has not. */
export function wholeWarnings(since: string | undefined, { since: known, whyWhole }: Backup): string[] {
  if (since === undefined || known !== undefined) return [];
  const why = whyWhole === undefined ? "" : `: ${whyWhole}`;
  return [
    `it is not known here what has changed since ${since.split("@")[0]}, so every block counts as changed${why}`,
  ];
}

/** Identifies a recovery point uniquely. Its name is not enough: a host whose data folder was restored reuses names. */
export function pointId({ point, takenAt }: Pick<Backup, "point" | "takenAt">): string {
  return `${point}@${takenAt}`;
}
