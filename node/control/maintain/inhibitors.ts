/**
 * Finds the programs that forbid a reboot with systemd's inhibitor locks. Before version 257, systemd lets root reboot
 * in spite of them. `systemctl --check-inhibitors=yes` would also refuse while any other user is logged in, such as the
 * operator who follows the run.
 */

import { z } from "zod";
import type { Failure } from "../../../protocol/maintain/records.ts";
import { ProgramFailed, QUICK_MS, runProgram } from "../../system/run.ts";

const LOGIND = ["org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager"];

/** Each lock: what it inhibits, who, why, its mode, the user, the process. */
const Locks = z.object({
  data: z.tuple([z.array(z.tuple([z.string(), z.string(), z.string(), z.string(), z.number(), z.number()]))]),
});

export async function rebootInhibitors(hostName: string): Promise<Failure[]> {
  const args = ["--json=short", "call", ...LOGIND, "ListInhibitors"];
  try {
    const answer = await runProgram("busctl", args, { timeoutMs: QUICK_MS, closesDescriptors: true });
    return inhibitorsIn(answer, hostName);
  } catch (error) {
    // A host without D-Bus or logind has no such locks.
    if (error instanceof ProgramFailed && !error.isLate) return [];
    throw error;
  }
}

/** Only the mode `block` binds root. systemd itself waits for the mode `delay`. */
export function inhibitorsIn(answer: string, hostName: string): Failure[] {
  const [locks] = Locks.parse(JSON.parse(answer)).data;
  return locks
    .filter(([what, , , mode]) => mode === "block" && what.split(":").includes("shutdown"))
    .map(([, who, why, , , pid]) => ({
      says: `${who} (process ${pid}) inhibits the reboot: ${why}`,
      remedy: `let it finish, or end it; \`systemd-inhibit --list\` on ${hostName} shows the locks`,
    }));
}
