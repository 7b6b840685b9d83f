/** The calls between the control process and a folder process, which opens one backup folder for it. */

import type { Api, ApiErrorBody, FolderBackup } from "../contract/api.ts";
import { ApiError } from "../errors/control-errors.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";

/** A failure travels as a value, because `Rpc` would drop its remedy and its exit code. */
export type Outcome<T> = { result: T } | { error: ApiErrorBody };

export type FolderSide = {
  /** Sends the notice `progress` while it checks the folder. */
  backUp(request: Api["backup-to"]["params"]): Promise<Outcome<FolderBackup>>;
  /** Opens the folder for a restore. */
  open(folder: string, options: { isSalvage: boolean; point?: string }): Promise<Outcome<void>>;
  /** Serves the open folder to the data process. */
  offer(socketPath: string): Promise<void>;
  /** After a failed restore: fails with a list of the folder's damage, if a read has met some. */
  refuseDamaged(): Promise<Outcome<void>>;
};

export type BackupCall = "backup" | "end-backup" | "after-backup" | "note-backup";

/** The control process sends the event of `backup` as the notice `event`. */
export type FolderParentSide = {
  call(method: BackupCall, params: object): Promise<Outcome<unknown>>;
};

export async function outcomeOf<T>(work: () => T | Promise<T>): Promise<Outcome<T>> {
  try {
    return { result: await work() };
  } catch (error) {
    return { error: nodeErrorOf(error).toBody() };
  }
}

export function resultOf<T>(outcome: Outcome<T>): T {
  if ("error" in outcome) throw new ApiError(outcome.error);
  return outcome.result;
}
