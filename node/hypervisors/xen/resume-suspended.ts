/** Resumes a suspended guest. Only xl 4.20 and later have a command for it, so this runs libxl-resume.ts. */

import { execFile } from "node:child_process";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { HypervisorError } from "../errors.ts";

export async function resumeSuspended(domid: number): Promise<void> {
  const extension = import.meta.url.endsWith(".ts") ? "ts" : "js";
  const script = fileURLToPath(new URL(`./libxl-resume.${extension}`, import.meta.url));
  try {
    await promisify(execFile)(process.execPath, [script, String(domid)]);
  } catch (cause) {
    const reason = `the suspended guest could not be resumed: ${(cause as { stderr?: string }).stderr ?? ""}`;
    throw new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason }, { cause });
  }
}
