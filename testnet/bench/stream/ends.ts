/** How the benchmark's program talks to the two processes of a stream. */

import { type ChildProcess, fork } from "node:child_process";
import { once } from "node:events";

/** How long the receiving end waited for blocks that it asked for, and for answers to pings. */
export type StreamFigures = { pullsMs: number[]; pingsMs: number[] };

type Message = { name: string; value: unknown };

/** Messages by their names. Each comes once, before or after somebody waits for it. */
class Messages {
  readonly #seen = new Map<string, PromiseWithResolvers<unknown>>();

  constructor(from: NodeJS.Process | ChildProcess) {
    from.on("message", ({ name, value }: Message) => this.of(name).resolve(value));
  }

  of(name: string): PromiseWithResolvers<unknown> {
    let found = this.#seen.get(name);
    if (found === undefined) {
      found = Promise.withResolvers();
      // This line only avoids an unhandled rejection: the message may be one that nobody waits for.
      found.promise.catch(() => undefined);
      this.#seen.set(name, found);
    }
    return found;
  }
}

const orders = new Messages(process);

/** Tells the benchmark that this process has come so far. */
export function reached(name: "ready" | "stored", value: unknown): void {
  process.send!({ name, value } satisfies Message);
}

/** Waits until the benchmark gives this order, and returns what comes with it. */
export function told(name: "go" | "end"): Promise<string> {
  return orders.of(name).promise as Promise<string>;
}

/** One of the two processes, as the benchmark sees it. */
export class End {
  readonly #child: ChildProcess;
  readonly #messages: Messages;

  /** `within`: a command with its arguments that starts the process in another network namespace. */
  constructor(
    program: string,
    args: readonly string[],
    { nodeFlags, within = [] }: { nodeFlags: readonly string[]; within?: readonly string[] | undefined },
  ) {
    const [execPath = process.execPath, ...execArgv] = [...within, process.execPath, ...nodeFlags];
    this.#child = fork(program, args, { execPath, execArgv });
    this.#messages = new Messages(this.#child);
    this.#child.on("exit", (code) => {
      for (const name of ["ready", "stored"])
        this.#messages.of(name).reject(new Error(`an end has ended with ${code}`));
    });
  }

  get pid(): number {
    return this.#child.pid!;
  }

  /** Resolves when the process has come so far. Rejects if it ends before. */
  until(name: "ready" | "stored"): Promise<unknown> {
    return this.#messages.of(name).promise;
  }

  tell(name: "go" | "end", value = ""): void {
    this.#child.send({ name, value } satisfies Message);
  }

  /** Waits until the process has ended. */
  async ended(): Promise<void> {
    if (this.#child.exitCode === null && this.#child.signalCode === null) await once(this.#child, "exit");
  }

  kill(): void {
    this.#child.kill("SIGKILL");
  }
}
