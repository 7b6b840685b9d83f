/** Resumes a suspended guest. Only xl 4.20 and later have a command for it, so this runs libxl-resume.ts. */

import { fileURLToPath } from "node:url";
import { messageOf } from "../../../protocol/errors.ts";
import { runProgram, SLOW_MS } from "../../system/run.ts";
import { HypervisorError } from "../errors.ts";

export async function resumeSuspended(domid: number): Promise<void> {
  const extension = import.meta.url.endsWith(".ts") ? "ts" : "js";
  const script = fileURLToPath(new URL(`./libxl-resume.${extension}`, import.meta.url));
  try {
    await runProgram(process.execPath, [script, String(domid)], { timeoutMs: SLOW_MS });
  } catch (cause) {
    const reason = `the suspended guest could not be resumed: ${messageOf(cause)}`;
    throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason }, { cause });
  }
}
