/** Identifies a process by its start time, to detect that it has exited or that its pid was reused. */

import { readFileSync } from "node:fs";

/** A process's start time in clock ticks since boot; undefined if there is no such process or only a zombie. */
export function startTimeOf(pid: number): string | undefined {
  const fields = fieldsOf(pid);
  return fields[0] === "Z" || fields[0] === "X" ? undefined : fields[19];
}

/** Whether the process's main thread waits in the kernel. False if it computes, is stopped, or has ended. */
export function isInSystemCall(pid: number): boolean {
  const [state] = fieldsOf(pid);
  return state === "D" || state === "S";
}

/** Returns the fields of the process's `stat`, from its state on; none if there is no such process. */
function fieldsOf(pid: number): string[] {
  let stat: string;
  try {
    stat = readFileSync(`/proc/${pid}/stat`, "latin1");
  } catch {
    return [];
  }
  // The second field is the command's name in parentheses. The name may itself contain blanks and parentheses, so
  // begin after the last parenthesis, with the third field, the state.
  return stat.slice(stat.lastIndexOf(")") + 2).split(" ");
}

/** Kills a process, or a process group if `pid` is negative. Does nothing if it has just ended. */
export function killQuietly(pid: number): void {
  try {
    process.kill(pid, "SIGKILL");
  } catch {
    // The process ended just before the kill.
  }
}
