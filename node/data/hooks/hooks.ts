/**
 * Runs an operator's programs at the steps of a migration, for example to update a DNS entry, a tunnel or a route.
 *
 * A hook is an executable file in the hooks folder, named after its step. It gets one JSON object on stdin (`HookFacts`
 * and the hook's name) and must end within `timeoutMs`. Its output is logged. A missing or failing hook changes
 * nothing, except that a failing `pre-migrate` prevents the migration.
 */

import { lstat } from "node:fs/promises";
import { join } from "node:path";
import { doubtOfHook, type HookName, strayFiles } from "../../config/hooks-folder.ts";
import { type Child, startChild } from "../../system/child-process.ts";
import type { Log } from "../../system/log.ts";
import { killQuietly } from "../../system/process-start.ts";
import { whyEnded, whyNotBegun } from "./hook-files.ts";

export type HookFacts = {
  /** The VM's id and name. */
  domain: string;
  name: string;
  migration: string;
  /** Names or ids of the hosts. */
  from: string;
  to: string;
  /** The number of the VM's generation (its time on one host) that begins at the destination. */
  generation: number;
  /** Why the migration failed; only for the hook `failed`. */
  reason?: string;
};

export type HookOptions = { folder: string; timeoutMs: number };

/** How a hook ended. `absent`: the operator has no such hook. */
export type HookResult = { outcome: "absent" | "done" } | { outcome: "failed"; reason: string };

/** At most this many characters of a hook's stdout and stderr together are kept; the rest is dropped. */
const OUTPUT_CHARS_MAX = 4096;
/**
 * After a hook has ended, wait at most this long for its output: a process that it has started may keep the pipes open.
 */
const LAST_OUTPUT_MS = 200;

export class Hooks {
  readonly #log: Log;
  readonly #options: HookOptions;
  /** Files in the hooks folder that are not hooks, and were already logged. */
  readonly #strays = new Set<string>();

  constructor(log: Log, options: HookOptions) {
    this.#log = log;
    this.#options = options;
  }

  /** Runs the hook, if the operator has one, and waits for its end. Never rejects. */
  async run(hook: HookName, facts: HookFacts): Promise<HookResult> {
    const { folder } = this.#options;
    const path = join(folder, hook);
    await this.#warnOfStrays();
    if (!(await exists(path))) return { outcome: "absent" };
    const startedAt = performance.now();
    const { reason, output } = await this.#execute(path, { hook, ...facts });
    const durationMs = Math.round(performance.now() - startedAt);
    const fields = { hook, domain: facts.domain, migration: facts.migration, durationMs, output };
    if (reason === undefined) {
      this.#log.info("hook done", fields);
      return { outcome: "done" };
    }
    this.#log.error("hook failed", { ...fields, path, reason });
    return { outcome: "failed", reason };
  }

  /** Returns why the hook would fail before it has begun, with the remedy; undefined if it can run, or is absent. */
  async whyBroken(hook: HookName): Promise<string | undefined> {
    const { folder } = this.#options;
    const [doubt] = (await exists(join(folder, hook))) ? await doubtOfHook(folder, hook) : [];
    return doubt && `${doubt.found}: ${doubt.remedy}`;
  }

  /** Logs each file that is no hook, once. New files may appear at any time. */
  async #warnOfStrays(): Promise<void> {
    const { folder } = this.#options;
    for (const { name: found, meant } of await strayFiles(folder)) {
      if (this.#strays.has(found)) continue;
      this.#strays.add(found);
      this.#log.warn("a file among the hooks is not run: its name is not that of a hook", {
        folder,
        found,
        ...(meant && { meant }),
      });
    }
  }

  async #execute(
    path: string,
    facts: HookFacts & { hook: HookName },
  ): Promise<{ reason?: string; output: string }> {
    const { timeoutMs } = this.#options;
    const { promise, resolve } = Promise.withResolvers<{ reason?: string; output: string }>();
    let output = "";
    let isLate = false;
    let child: Child;
    try {
      child = await startChild(path, [], {
        // Give the hook its own process group, so that a timeout also ends the processes that the hook has started.
        detached: true,
        cwd: "/",
        env: { PATH: process.env.PATH ?? "", SOJOURN_HOOK: facts.hook },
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
    const settle = (reason: string | undefined): void => {
      resolve({ output: output.trim(), ...(reason !== undefined && { reason }) });
    };
    for (const stream of [child.stdout!, child.stderr!]) {
      stream.setEncoding("utf8").on("data", (text: string) => {
        output = (output + text).slice(0, OUTPUT_CHARS_MAX);
      });
    }
    child.once("exit", async (code, signal) => {
      clearTimeout(timer);
      await lastOutputOf(child);
      if (isLate) settle(`it did not end within ${timeoutMs} ms`);
      else if (code === null) settle(`it ended with ${signal}`);
      else settle(code === 0 ? undefined : await whyEnded(path, code));
    });
    // Ignore the error: a hook need not read its stdin.
    child.stdin!.on("error", () => {});
    child.stdin!.end(`${JSON.stringify(facts)}\n`);
    return promise;
  }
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
async function exists(path: string): Promise<boolean> {
  return lstat(path).then(
    () => true,
    ({ code }: NodeJS.ErrnoException) => code !== "ENOENT" && code !== "ENOTDIR",
  );
}

function killGroup(pid: number | undefined): void {
  if (pid !== undefined) killQuietly(-pid);
}
