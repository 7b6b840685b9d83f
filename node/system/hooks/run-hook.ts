/** Runs one of the operator's hooks: an executable file that gets one JSON object on stdin. */

import { access, constants, lstat } from "node:fs/promises";
import { withStandardStreamsOnly } from "../../../storage/files/inherited-descriptors.ts";
import { type Child, startChild } from "../child-process.ts";
import { escapedJson } from "../escaped-json.ts";
import { killQuietly } from "../process-start.ts";
import { whyEnded, whyNotBegun } from "./hook-files.ts";

/** `reason`: why the hook has failed; absent if it has succeeded. */
export type HookEnd = { reason?: string; output: string };

export type HookRun = {
  timeoutMs: number;
  env?: Record<string, string>;
  signal?: AbortSignal | undefined;
  /** Set this in a process that has LevelDB open. */
  closesDescriptors?: boolean;
};

/** At most this many characters of a hook's stdout and stderr together are kept; the rest is dropped. */
const OUTPUT_CHARS_MAX = 4096;
/**
 * After a hook has ended, wait at most this long for its output: a process that it has started may keep the pipes open.
 */
const LAST_OUTPUT_MS = 200;

/** Waits for the hook's end. Kills the hook when its time is over, or `signal` is aborted. Never rejects. */
export async function runHook<Facts extends { hook: string }>(
  path: string,
  facts: Facts,
  { timeoutMs, env, signal, closesDescriptors }: HookRun,
): Promise<HookEnd> {
  const { promise, resolve } = Promise.withResolvers<HookEnd>();
  let output = "";
  let isLate = false;
  let child: Child;
  try {
    // The shell in between would hide why the hook cannot be started.
    if (closesDescriptors) await access(path, constants.X_OK);
    const [program, args] = closesDescriptors ? withStandardStreamsOnly(path, []) : [path, []];
    child = await startChild(program, args, {
      // Give the hook its own process group, so that a timeout also ends the processes that the hook has started.
      detached: true,
      cwd: "/",
      env: { ...env, PATH: process.env.PATH ?? "", SOJOURN_HOOK: facts.hook },
      stdio: ["pipe", "pipe", "pipe"],
      // The systemd unit may set another mask for hooks.
      umask: process.env.SOJOURN_HOOK_UMASK,
    });
  } catch (error) {
    return { output, reason: await whyNotBegun(path, error) };
  }
  const timer = setTimeout(() => {
    isLate = true;
    killGroup(child.pid);
  }, timeoutMs);
  const kill = (): void => killGroup(child.pid);
  signal?.addEventListener("abort", kill);
  const settle = (reason: string | undefined): void => {
    resolve({ output: output.trim(), ...(reason !== undefined && { reason }) });
  };
  for (const stream of [child.stdout!, child.stderr!]) {
    stream.setEncoding("utf8").on("data", (text: string) => {
      output = (output + text).slice(0, OUTPUT_CHARS_MAX);
    });
  }
  child.once("exit", async (code, endedBy) => {
    clearTimeout(timer);
    signal?.removeEventListener("abort", kill);
    await lastOutputOf(child);
    if (isLate) settle(`it did not end within ${timeoutMs} ms`);
    else if (code === null) settle(`it ended with ${endedBy}`);
    else settle(code === 0 ? undefined : await whyEnded(path, code));
  });
  // Ignore the error: a hook need not read its stdin.
  child.stdin!.on("error", () => {});
  child.stdin!.end(`${escapedJson(facts)}\n`);
  return promise;
}

/**
 * Waits for the output of a hook that has just ended. Pipes that stay open are still read afterwards, because closing
 * them would kill the next process that writes to them. They do not keep this process alive.
 */
async function lastOutputOf(child: Child): Promise<void> {
  const { promise, resolve } = Promise.withResolvers<void>();
  const timer = setTimeout(resolve, LAST_OUTPUT_MS);
  child.once("close", () => resolve());
  await promise;
  clearTimeout(timer);
  for (const stream of [child.stdout!, child.stderr!]) if (!stream.destroyed) stream.unref();
}

/** Also true for a broken link and for a file that cannot be reached, because the operator meant to have this hook. */
export async function hookExists(path: string): Promise<boolean> {
  return lstat(path).then(
    () => true,
    ({ code }: NodeJS.ErrnoException) => code !== "ENOENT" && code !== "ENOTDIR",
  );
}

function killGroup(pid: number | undefined): void {
  if (pid !== undefined) killQuietly(-pid);
}
