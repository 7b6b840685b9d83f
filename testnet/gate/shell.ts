/**
 * Runs shell commands, each with a time limit, and ends all processes that they leave. Daemons and guests leave
 * their process group and outlive their parents, so the descendants of a command are noted while it runs.
 */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { closeSync, openSync } from "node:fs";
import { join } from "node:path";
import { killQuietly, startTimeOf } from "../../node/system/process-start.ts";
import { groupOf, withDescendants } from "../harness/processes.ts";
import { until } from "../harness/waiting.ts";

export type Ending = { kind: "exit"; code: number | string } | { kind: "limit" } | { kind: "stopped" };

export type ShellOptions = { log: string; limitMs: number; signal: AbortSignal };

/** The command that builds the program for the labs. */
export const BUNDLE = "SOJOURN_DIST=.cache/bundle npm run build";

const LOOK_MS = 1000;
/** After SIGTERM, a lab has this long to remove its daemons, mounts and namespaces. */
const GRACE_MS = 60_000;
/** Descriptor 3 ends with this process, also after `kill -9`. Then the command's process group gets SIGTERM. */
const WRAPPER = '( (read -r _ <&3; kill -TERM 0) & ); exec bash -o pipefail -ec "$1" 3<&-';
/** These would change what a step runs. */
const FOREIGN_VARIABLES = /^(?:SOJOURN_|(?:NEW_)?SEEDS?$|MODULAR$)/;

export class Shell {
  readonly #root: string;
  /** The start time of each noted process. It tells that process from a later one with the same id. */
  #processes = new Map<number, string>();

  constructor(root: string) {
    this.#root = root;
  }

  async run(command: string, { log, limitMs, signal }: ShellOptions): Promise<Ending> {
    if (signal.aborted) return { kind: "stopped" };
    const output = openSync(log, "w");
    const child = spawn("bash", ["-c", WRAPPER, "bash", command], {
      cwd: this.#root,
      env: this.#environment(),
      detached: true,
      stdio: ["ignore", output, output, "pipe"],
    });
    closeSync(output);
    if (child.pid === undefined) throw (await once(child, "error"))[0];
    const group = child.pid;
    const { promise, resolve } = Promise.withResolvers<Ending>();
    const stop = (): void => resolve({ kind: "stopped" });
    child.once("exit", (code, name) => resolve({ kind: "exit", code: code ?? name! }));
    signal.addEventListener("abort", stop);
    const limit = setTimeout(() => resolve({ kind: "limit" }), limitMs);
    this.#note(group);
    const looks = setInterval(() => this.#note(), LOOK_MS);
    const ending = await promise;
    clearTimeout(limit);
    clearInterval(looks);
    signal.removeEventListener("abort", stop);
    if (ending.kind !== "exit") await this.#askToEnd(group);
    killQuietly(-group);
    await this.#killAll();
    child.stdio[3]?.destroy();
    return ending;
  }

  async #askToEnd(group: number): Promise<void> {
    this.#note();
    try {
      process.kill(-group, "SIGTERM");
    } catch {
      // The group's last process has just ended.
    }
    const hasEnded = (): true | undefined => {
      this.#note();
      return [...this.#processes.keys()].some((pid) => groupOf(pid) === group) ? undefined : true;
    };
    // The caller kills what has not ended by then.
    await until("the command ends", hasEnded, { timeoutMs: GRACE_MS, everyMs: 100 }).catch(() => undefined);
  }

  async #killAll(): Promise<void> {
    await until("the processes of a step end", () => {
      this.#note();
      for (const pid of this.#processes.keys()) killQuietly(pid);
      return this.#processes.size === 0 || undefined;
    });
  }

  /** Forgets the processes that have ended, and adds the descendants of the others. */
  #note(...added: number[]): void {
    const alive = [...this.#processes].filter(([pid, start]) => startTimeOf(pid) === start);
    const found = withDescendants([...added, ...alive.map(([pid]) => pid)]).flatMap((pid) => {
      const start = startTimeOf(pid);
      return start === undefined ? [] : [[pid, start] as const];
    });
    this.#processes = new Map(found);
  }

  #environment(): NodeJS.ProcessEnv {
    const inherited = Object.entries(process.env).filter(([name]) => !FOREIGN_VARIABLES.test(name));
    return {
      ...Object.fromEntries(inherited),
      PATH: `${join(this.#root, "node_modules", ".bin")}:${process.env.PATH}`,
      // `BUNDLE` builds it. The labs start many daemons, and a bundle starts three times as fast as the sources.
      SOJOURN_BUNDLE: join(this.#root, ".cache", "bundle"),
    };
  }
}
