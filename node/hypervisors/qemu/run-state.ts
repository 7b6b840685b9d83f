/** Translates QEMU's run states into a VM's states. */

import { type DomainFolder, isAlive } from "../domain-folder.ts";
import type { DomainStatus } from "../hypervisor.ts";
import type { RunState } from "../qmp/commands.ts";

const STATES: Readonly<Record<string, DomainStatus>> = {
  running: { state: "running" },
  paused: { state: "suspended" },
  prelaunch: { state: "suspended" },
  suspended: { state: "running", detail: "the guest sleeps (ACPI S3)" },
  debug: { state: "suspended", detail: "stopped by a debugger" },
  "save-vm": { state: "suspended" },
  "restore-vm": { state: "suspended" },
  /** Stopped for a migration; can be resumed. */
  "finish-migrate": { state: "suspended" },
  postmigrate: { state: "suspended" },
  inmigrate: { state: "incoming" },
  shutdown: { state: "shutoff", holdsDisks: true },
  "io-error": { state: "suspended", detail: "stopped because a disk failed; `start` lets it try again" },
  watchdog: { state: "suspended", detail: "stopped by the guest's watchdog" },
  "guest-panicked": { state: "crashed", detail: "the guest's kernel panicked", holdsDisks: true },
  "internal-error": { state: "crashed", detail: "QEMU reports an internal error" },
};

/** Translates QEMU's run state. An unknown one never counts as off: the guest may be alive, and could be started twice. */
export function stateOf({ status, running }: RunState): DomainStatus {
  const known = STATES[status];
  if (known !== undefined) return known;
  return { state: running ? "running" : "suspended", detail: `QEMU calls its state "${status}"` };
}

/**
 * The state of a VM whose QEMU does not answer, and has not said how it ended. `mayListen`: a process may still listen
 * at its socket, which is the only sign of life of an adopted QEMU.
 */
export async function stateOfSilent(folder: DomainFolder, mayListen: boolean): Promise<DomainStatus> {
  const file = await folder.process();
  if (!file) {
    if ((await folder.domain()) === undefined) return { state: "shutoff" };
    const detail = `its QEMU, which another program started, ${mayListen ? "does not answer" : "has exited"}`;
    return { state: "crashed", detail, ...(mayListen && { isSilent: true }) };
  }
  const isSilent = isAlive(file);
  const what = isSilent ? "does not answer" : "ended";
  const words = await folder.logTail();
  return {
    state: "crashed",
    detail: `QEMU, process ${file.pid}, ${what}${words === "" ? "" : `: ${words}`}`,
    ...(isSilent && { isSilent }),
  };
}
