/** Starts our programs that call Xen's libraries in a process of their own. */

import { writeFileSync } from "node:fs";
import { rm } from "node:fs/promises";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { messageOf } from "../../../protocol/errors.ts";
import { isMissing } from "../../../storage/files/missing.ts";
import { QUICK_MS, runProgram, SLOW_MS } from "../../system/run.ts";
import { HypervisorError } from "../errors.ts";
import { STOP_LOG } from "./save-helper-protocol.ts";
import { isOlder } from "./xen-versions.ts";

/** Xen does not keep the interfaces of save-helper.ts stable. They are the same in the sources of these versions. */
const SAVE_HELPER_XEN = { first: "4.17", last: "4.22" } as const;
/** libxl takes only a program's path, without arguments. */
const SAVE_HELPER_SCRIPT = '#!/bin/sh\nexec "$SOJOURN_NODE" "$SOJOURN_SAVE_HELPER" "$SOJOURN_XEN" "$@"\n';

/**
 * Returns the environment with which xl runs save-helper.ts, by a script in `folder`. Undefined if xl has to run its own
 * helper on this version of Xen.
 */
export function saveHelperEnv(folder: string, xen: string | undefined): Record<string, string> | undefined {
  const { first, last } = SAVE_HELPER_XEN;
  if (xen === undefined || isOlder(xen, first) || isOlder(last, xen)) return undefined;
  const script = join(folder, "save-helper");
  try {
    writeFileSync(script, SAVE_HELPER_SCRIPT, { mode: 0o700 });
  } catch {
    // A VM must be able to leave a host whose disk is full.
    return undefined;
  }
  return {
    LIBXL_SAVE_HELPER: script,
    SOJOURN_NODE: process.execPath,
    SOJOURN_SAVE_HELPER: pathOf("save-helper"),
    SOJOURN_XEN: xen,
    SOJOURN_LOG_MARK: join(folder, "dirty-page-log"),
  };
}

/** Turns the guest's dirty page log off, if a save helper with this environment was killed before it could. Never rejects. */
export async function stopDirtyPageLog(domid: number, helperEnv: Record<string, string>): Promise<void> {
  const { LIBXL_SAVE_HELPER: helper = "", SOJOURN_LOG_MARK: mark = "" } = helperEnv;
  if (isMissing(mark)) return;
  const options = { env: { ...process.env, ...helperEnv }, timeoutMs: QUICK_MS };
  // Ignore the errors: the guest may be gone. Otherwise the log only slows it, until its next migration.
  await runProgram(helper, [STOP_LOG, String(domid)], options).catch(() => undefined);
  await rm(mark).catch(() => undefined);
}

/** Resumes a suspended guest. Only xl 4.20 and later have a command for it, so this runs libxl-resume.ts. */
export async function resumeSuspended(domid: number): Promise<void> {
  try {
    await runProgram(process.execPath, [pathOf("libxl-resume"), String(domid)], { timeoutMs: SLOW_MS });
  } catch (cause) {
    const reason = `the suspended guest could not be resumed: ${messageOf(cause)}`;
    throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason }, { cause });
  }
}

function pathOf(program: string): string {
  const extension = import.meta.url.endsWith(".ts") ? "ts" : "js";
  return fileURLToPath(new URL(`./${program}.${extension}`, import.meta.url));
}
