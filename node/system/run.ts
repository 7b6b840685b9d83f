/** Runs another program to completion, with a time limit. Use `startChild` for long-lived programs. */

import { execFile } from "node:child_process";
import { withStandardStreamsOnly } from "../../storage/files/inherited-descriptors.ts";
import { spawner } from "./child-process.ts";
import { shortageOf } from "./shortage.ts";
import type { RunOptions } from "./spawner/spawner-calls.ts";

/** The limit for a program that usually ends at once. It allows for a host whose disks are busy. */
export const QUICK_MS = 60_000;
/** The limit for a program that waits for a disk or a service. */
export const SLOW_MS = 10 * 60_000;
const OUTPUT_BYTES_MAX = 4 << 20;
const SHELL_NOT_FOUND = 127;

/** A program has failed. The message is its own error output, unless it printed none or timed out. */
export class ProgramFailed extends Error {
  override readonly name = "ProgramFailed";
  isMissing = false;
  isLate = false;
  stdout = "";
}

/** This process's PATH, followed by root's usual folders, which have `ip`, `dmsetup` and `xl`. */
export function adminPath(): string {
  return `${process.env.PATH || "/usr/bin"}:/usr/local/sbin:/usr/sbin:/sbin:/usr/bin:/bin`;
}

/** Returns the program's output. Throws ProgramFailed, or the system's error if the host lacks memory or processes. */
export async function runProgram(
  program: string,
  args: readonly string[],
  options: RunOptions,
): Promise<string> {
  const far = spawner && (await spawner);
  if (far === undefined) return runHere(program, args, options);
  const result = await far.run(program, args, options);
  if (typeof result === "string") return result;
  throw Object.assign(new ProgramFailed(result.message), result);
}

function runHere(program: string, args: readonly string[], options: RunOptions): Promise<string> {
  const { timeoutMs, input, closesDescriptors = false, env = process.env, ...rest } = options;
  const [file, words] = closesDescriptors ? withStandardStreamsOnly(program, args) : [program, args];
  const settings = {
    ...rest,
    env: { ...env, PATH: adminPath(), LC_ALL: "C" },
    timeout: timeoutMs,
    maxBuffer: OUTPUT_BYTES_MAX,
  };
  return new Promise((resolve, reject) => {
    const child = execFile(file, words, settings, (cause, stdout, stderr) => {
      clearTimeout(timer);
      // Check `killed` too: a program that ran out of time may still exit with 0.
      if (cause === null && !child.killed) return resolve(stdout);
      if (shortageOf(cause) !== undefined) return reject(cause);
      const code = cause?.signal ?? cause?.code;
      const isMissing = code === (closesDescriptors ? SHELL_NOT_FOUND : "ENOENT");
      const isLate = child.killed && !(cause instanceof RangeError);
      let message = stderr.trim() || `${program} has ended with ${code}`;
      if (isMissing) message = `${program} is not installed`;
      if (isLate) message = `${program} did not answer within ${timeoutMs / 1000} s`;
      reject(Object.assign(new ProgramFailed(message, { cause }), { isMissing, isLate, stdout }));
    });
    const timer = setTimeout(() => child.kill("SIGKILL"), 2 * timeoutMs);
    // Ignore write errors: a program may end without reading its input.
    child.stdin?.on("error", () => {}).end(input);
  });
}

export function qemuImg(args: readonly string[], timeoutMs = SLOW_MS): Promise<string> {
  return runProgram("qemu-img", args, { timeoutMs });
}
