/** Runs steps one after the other, prints a line for each, and keeps the logs of those that fail. */

import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Command, CommanderError } from "commander";
import { formatDuration } from "../../node/system/durations.ts";
import { messageOf } from "../../protocol/errors.ts";
import { lackOf } from "./needs.ts";
import { Shell } from "./shell.ts";
import type { Step } from "./step.ts";

export type Surroundings = {
  /** The checkout's top folder. */
  root: string;
  /** Stops the running step. */
  signal: AbortSignal;
  write(text: string): void;
};

export type Result = "passed" | "failed" | "lacking" | "stopped";

const NAME_COLUMNS = 22;

export class Runner {
  readonly #around: Surroundings;
  readonly #shell: Shell;

  constructor(around: Surroundings) {
    this.#around = around;
    this.#shell = new Shell(around.root);
  }

  async run({ name, command, needs, limitMinutes }: Step): Promise<Result> {
    const { signal, write } = this.#around;
    if (signal.aborted) return "stopped";
    write(`${name} `.padEnd(NAME_COLUMNS));
    const lack = lackOf(needs);
    if (lack !== undefined) {
      write(`FAILED: ${lack}\n`);
      return "lacking";
    }
    const folder = mkdtempSync(join(tmpdir(), "sojourn-step-"));
    const log = join(folder, `${name}.log`);
    const begunMs = performance.now();
    const ending = await this.#shell.run(command, { log, limitMs: limitMinutes * 60_000, signal });
    const time = formatDuration(performance.now() - begunMs);
    if (ending.kind === "stopped" || (ending.kind === "exit" && ending.code === 0)) {
      const result = ending.kind === "stopped" ? "stopped" : "passed";
      rmSync(folder, { recursive: true });
      write(`${result} after ${time}\n`);
      return result;
    }
    const reason = ending.kind === "limit" ? "its time limit" : `exit code ${ending.code}`;
    write(`FAILED after ${time}, with ${reason}\n  again: ${command}\n  log:   ${log}\n`);
    return "failed";
  }
}

/** Returns a parser of command lines that throws instead of ending the process. */
export function commandOf(name: string, { write }: Surroundings): Command {
  return new Command(name).configureOutput({ writeOut: write, writeErr: write }).exitOverride();
}

/** Returns 0 if `work` says that all has passed, 1 if it says otherwise, and 2 for a wrong command line. */
export async function exitCodeOf({ write }: Surroundings, work: () => Promise<boolean>): Promise<number> {
  try {
    return (await work()) ? 0 : 1;
  } catch (error) {
    if (error instanceof CommanderError) return error.exitCode === 0 ? 0 : 2;
    write(`${messageOf(error)}\n`);
    return 2;
  }
}
