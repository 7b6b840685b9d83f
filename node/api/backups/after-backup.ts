/** Ends a backup into a folder: notes the folder's states, and runs `hooks/post-backup` while the folder is locked. */

import { join } from "node:path";
import type { ApiHandlers } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import { hookExists, runHook } from "../../system/hooks/run-hook.ts";
import type { ApiDeps } from "../deps.ts";
import type { BackupPlaces } from "./backup-places.ts";

const HOOK = "post-backup";
/** The hook may send a whole disk over a slow link. */
const HOOK_TIMEOUT_MS = 7 * 86_400_000;
const OUTPUT_CHARS_TOLD = 300;

export function afterBackupHandler(deps: ApiDeps, places: BackupPlaces): ApiHandlers["after-backup"] {
  return async ({ domain, name, folder, ...facts }, { signal }) => {
    await places.note(domain, folder, facts);
    const path = join(deps.hooksFolder, HOOK);
    if (!(await hookExists(path))) return {};
    const told = { hook: HOOK, domain, name, folder, ...facts.states.at(-1) };
    const env = { SOJOURN_VM: name, SOJOURN_FOLDER: folder };
    const { reason, output } = await runHook(path, told, {
      timeoutMs: HOOK_TIMEOUT_MS,
      env,
      signal,
      closesDescriptors: true,
    });
    deps.log[reason === undefined ? "info" : "error"](`hook ${reason === undefined ? "done" : "failed"}`, {
      hook: HOOK,
      domain,
      reason,
      output,
    });
    if (reason === undefined) return {};
    const said = output === "" ? "" : `: ${output.slice(-OUTPUT_CHARS_TOLD)}`;
    throw new NodeError("BACKUP_HOOK", { folder, path, reason: reason + said });
  };
}
