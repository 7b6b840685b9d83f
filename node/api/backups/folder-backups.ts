/** Backups into a folder that the daemon starts, as for a user of another host. */

import type { Api, ApiCall, ApiHandlers, FolderBackup } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import { type BackupCall, outcomeOf, resultOf } from "../../ipc/folder-side.ts";
import type { ApiDeps } from "../deps.ts";
import { domainHere, hostNameOf, liveOwner } from "../names.ts";
import { FolderProcess } from "./folder-process.ts";

export type BackupSteps = Pick<ApiHandlers, BackupCall>;

export function folderBackupHandlers(
  deps: ApiDeps,
  steps: BackupSteps,
): Pick<ApiHandlers, "locate" | "backup-to"> {
  return {
    locate: async ({ domain }) => {
      const owner = await liveOwner(deps, domain);
      const hasCopy = (await copyHere(deps, domain)) !== undefined;
      return { ...(owner && { ownerName: hostNameOf(deps, owner.host) }), hasCopy };
    },
    "backup-to": (params, call) => backUpTo(deps, steps, { params, call }),
  };
}

async function copyHere({ metadata }: ApiDeps, query: string): Promise<string | undefined> {
  const record = await metadata.domains.find(query);
  return record?.state === "gone" ? undefined : record?.id;
}

export async function backUpTo(
  deps: ApiDeps,
  steps: BackupSteps,
  { params, call }: { params: Api["backup-to"]["params"]; call: ApiCall<"backup-to"> },
): Promise<FolderBackup> {
  const domain = (await copyHere(deps, params.domain)) ?? (await domainHere(deps, params.domain));
  const over = new AbortController();
  const emit = (event: unknown): void => folder.rpc.notify("event", event);
  const stepCall = { caller: call.caller, signal: over.signal, emit };
  await using folder = await FolderProcess.start(
    { dataDir: deps.dataDir, folder: params.folder },
    { call: (method, asked) => outcomeOf<unknown>(() => steps[method](asked as never, stepCall)) },
  );
  folder.rpc.onNotice("progress", call.emit);
  try {
    const outcome = await folder
      .ask(call.signal, (side) => side.backUp({ ...params, domain }))
      .catch(async (error: unknown) => {
        if (call.signal.aborted)
          throw new NodeError("BACKUP_CUT_SHORT", { domain: params.domain, reason: "it was interrupted" });
        // The process has died before it could record the failure.
        await steps["note-backup"]({ domain, failure: (error as Error).message.slice(0, 1000) }, stepCall);
        throw error;
      });
    return resultOf(outcome);
  } finally {
    over.abort(new Error("the backup is over"));
  }
}
