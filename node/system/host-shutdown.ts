import { type ProgramFailed, runProgram } from "./run.ts";

const ANSWER_MS = 20_000;

/** Whether systemd is powering the host off or rebooting it. False without systemd. */
export async function isHostShuttingDown(): Promise<boolean> {
  // The command fails in every state but `running`.
  const state = await runProgram("systemctl", ["is-system-running"], { timeoutMs: ANSWER_MS }).catch(
    (error: Partial<ProgramFailed>) => error.stdout,
  );
  return state?.trim() === "stopping";
}
