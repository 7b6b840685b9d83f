/** Runs the commands of LVM and ZFS. Each function throws HYPERVISOR_PROCESS_FAILED. */

import { type ProgramFailed, runProgram } from "../system/run.ts";
import { processFailed } from "./errors.ts";

const COMMAND_MS = 120_000;

/** Returns these fields of each group or volume. `which`: a group's name, or options that select. */
export async function lvmReport(
  command: "vgs" | "lvs",
  fields: string,
  ...which: readonly string[]
): Promise<string[][]> {
  const options = ["--noheadings", "--nosuffix", "--units", "b", "--separator", "\t", "--options", fields];
  return rowsOf(await run(command, ...options, ...which));
}

export function rowsOf(text: string): string[][] {
  return (text.match(/\S.*/g) ?? []).map((line) => line.trimEnd().split("\t"));
}

export async function run(command: string, ...words: readonly string[]): Promise<string> {
  const env = { ...process.env, LVM_SUPPRESS_FD_WARNINGS: "1" };
  try {
    return await runProgram(command, words, { env, timeoutMs: COMMAND_MS });
  } catch (cause) {
    const { isMissing: isNotInstalled, isLate, message } = cause as ProgramFailed;
    const said = message.replaceAll(/\s*\n\s*/g, "; ");
    throw processFailed(isNotInstalled || isLate ? message : `${command} says: ${said}`, cause);
  }
}
