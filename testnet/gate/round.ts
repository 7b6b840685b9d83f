/** One round of the release gate: runs steps in the clone, one at a time, and records their results. */

import { mkdirSync, readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import { formatDuration } from "../../node/cli/format.ts";
import { replaceFile } from "../../node/system/replace-file.ts";
import { isPresent } from "../../storage/files/missing.ts";
import { processesOf } from "../harness/processes.ts";
import { type Commit, checkOut, versionsIn } from "./commit.ts";
import { expectedMs, type Series } from "./order.ts";
import type { Entry, GateRecord } from "./record.ts";
import { type Ending, Shell } from "./shell.ts";
import type { KeptHosts, Step } from "./step.ts";

export type RoundParts = {
  root: string;
  /** Has the clone, the logs, and notes for the next round. */
  folder: string;
  commit: Commit;
  record: GateRecord;
  /** No step starts that is expected to end after this time, by `performance.now()`. */
  endMs: number;
  signal: AbortSignal;
  say(line: string): void;
  onRecorded(): void;
};

/** The nested hosts that a round has left. `after` is their last step, and is absent if a step has not ended. */
type KeptNote = KeptHosts & { hash: string; after?: string };

const SETUP_LIMIT_MS = 60 * 60_000;
const LOG_LINES = 20;

export class Round {
  readonly #parts: RoundParts;
  readonly #clone: string;
  readonly #keptFile: string;
  readonly #shell: Shell;
  /** Whether each setup command has worked. Each runs once in a round. */
  readonly #setups = new Map<string, boolean>();
  #versions: Record<string, string> = {};

  constructor(parts: RoundParts) {
    this.#parts = parts;
    this.#clone = join(parts.folder, "clone");
    this.#keptFile = join(parts.folder, "kept-hosts.json");
    this.#shell = new Shell(this.#clone, join(parts.folder, "processes"));
  }

  async run(setup: string, open: readonly Series[]): Promise<void> {
    const { root, commit, signal, say } = this.#parts;
    await this.#shell.endLeftovers();
    const begun = this.#restOfKept(open);
    const others = open.filter((series) => series.at(-1) !== begun?.at(-1));
    const queue = begun === undefined ? others : [begun, ...others];
    if (!queue.some(([first]) => this.#fits(first!))) {
      if (queue.length > 0) say("No open step would end in time.");
      return;
    }
    say(`Preparing ${this.#clone}`);
    checkOut(root, this.#clone, commit);
    if (!(await this.#setUp("setup", setup))) return;
    this.#versions = versionsIn(this.#clone);
    if (begun === undefined) await this.#endKept();
    for (const series of queue) {
      const isOver = await this.#runSeries(series, { isBegun: series === begun });
      // Kept hosts need their memory, so nothing else runs beside them.
      if (!isOver && isPresent(this.#keptFile)) return say("Nested hosts stay paused for the next round.");
      await this.#endKept();
      if (signal.aborted) return;
    }
  }

  /** Returns false if the series has steps left for which there is no time. */
  async #runSeries(series: Series, { isBegun }: { isBegun: boolean }): Promise<boolean> {
    for (const [index, step] of series.entries()) {
      const skipRest = (from: number, reason: string): true => {
        for (const each of series.slice(from)) this.#record(each, { result: "not run", reason, seconds: 0 });
        return true;
      };
      const lacking = step.needs.filter((need) => !need.isMet()).map(({ name }) => name);
      if (lacking.length > 0) return skipRest(index, `needs ${lacking.join(", ")}`);
      if (!this.#fits(step)) return false;
      const isSetUp = step.setup === undefined || (await this.#setUp(`${step.name}-setup`, step.setup));
      if (this.#parts.signal.aborted) return true;
      if (!isSetUp) return skipRest(index, "its setup has failed");
      if (!this.#fits(step)) return false;
      const ending = await this.#runStep(step);
      if (ending.kind === "stopped") return true;
      // The first step makes the hosts. After any other failure, they still serve to find more faults.
      const hasHosts = ending.kind === "exit" && (ending.code === 0 || index > 0 || isBegun);
      if (!hasHosts) return skipRest(index + 1, `needs the hosts of ${step.name}`);
      await this.#noteKept(step, step.name);
    }
    return true;
  }

  /** A step that was stopped is not recorded: it has neither passed nor failed. */
  async #runStep(step: Step): Promise<Ending> {
    const { name, command, limitMinutes, hosts } = step;
    const { signal, record, say } = this.#parts;
    const log = this.#logOf(name);
    say(`${name}, about ${formatDuration(expectedMs(step, record))}: ${command}`);
    await this.#noteKept(step);
    const startedAtMs = performance.now();
    const limitMs = limitMinutes * 60_000;
    const ending = await this.#shell.run(command, {
      log,
      limitMs,
      signal,
      keepsProcesses: hosts !== undefined,
    });
    const seconds = Math.round((performance.now() - startedAtMs) / 1000);
    const reason = failureOf(ending, limitMs);
    if (ending.kind === "stopped") say(`${name} was stopped, and runs again in the next round`);
    else if (reason === undefined) this.#record(step, { result: "passed", seconds });
    else {
      this.#record(step, { result: "failed", reason, seconds });
      this.#sayEndOf(log);
    }
    return ending;
  }

  async #setUp(name: string, command: string): Promise<boolean> {
    const known = this.#setups.get(command);
    if (known !== undefined) return known;
    const { signal, say } = this.#parts;
    const log = this.#logOf(name);
    const ending = await this.#shell.run(command, { log, limitMs: SETUP_LIMIT_MS, signal });
    const reason = failureOf(ending, SETUP_LIMIT_MS);
    if (reason !== undefined && ending.kind !== "stopped") {
      say(`${name} failed: ${reason}: ${command}`);
      this.#sayEndOf(log);
    }
    this.#setups.set(command, reason === undefined);
    return reason === undefined;
  }

  #fits(step: Step): boolean {
    return performance.now() + expectedMs(step, this.#parts.record) <= this.#parts.endMs;
  }

  #record({ name, seeds }: Step, outcome: Pick<Entry, "result" | "reason" | "seconds">): void {
    const { record, commit, say, onRecorded } = this.#parts;
    const { result, reason, seconds } = outcome;
    const took = result === "not run" ? "" : ` after ${formatDuration(1000 * seconds)}`;
    say(`${name} ${result}${took}${reason === undefined ? "" : `: ${reason}`}`);
    // A machine that lacks a need would otherwise add the same line in every round.
    if (result === "not run" && record.last(name, { hash: commit.hash })?.reason === reason) return;
    const where = { at: new Date().toISOString(), commit: commit.id, hash: commit.hash };
    record.append({ step: name, ...outcome, ...(seeds && { seeds }), ...where, versions: this.#versions });
    onRecorded();
  }

  /** Returns the remaining steps of the series whose hosts are kept, if these can go on. */
  #restOfKept(open: readonly Series[]): Series | undefined {
    const kept = this.#kept();
    if (kept?.hash !== this.#parts.commit.hash || processesOf(kept.folder).length === 0) return undefined;
    const isLast = ({ name }: Step): boolean => name === kept.after;
    const series = open.find((each) => each.slice(0, -1).some(isLast));
    return series?.slice(series.findIndex(isLast) + 1);
  }

  #kept(): KeptNote | undefined {
    return isPresent(this.#keptFile) ? JSON.parse(readFileSync(this.#keptFile, "utf8")) : undefined;
  }

  async #noteKept({ hosts }: Step, after?: string): Promise<void> {
    if (hosts === undefined) return;
    await replaceFile(this.#keptFile, JSON.stringify({ ...hosts, hash: this.#parts.commit.hash, after }));
  }

  async #endKept(): Promise<void> {
    const kept = this.#kept();
    if (kept === undefined) return;
    const log = this.#logOf("end-hosts");
    const reason = failureOf(
      await this.#shell.run(kept.end, { log, limitMs: SETUP_LIMIT_MS }),
      SETUP_LIMIT_MS,
    );
    if (reason !== undefined) this.#parts.say(`Nested hosts may be left: ${reason}: ${kept.end}; see ${log}`);
    rmSync(this.#keptFile);
  }

  /** Each run has its own log, so that a later pass does not replace the log of a failure. */
  #logOf(name: string): string {
    const folder = join(this.#parts.folder, "logs", this.#parts.commit.id.slice(0, 8));
    mkdirSync(folder, { recursive: true });
    return join(folder, `${name}.${new Date().toISOString().replaceAll(":", "")}.log`);
  }

  #sayEndOf(log: string): void {
    const lines = readFileSync(log, "utf8").trimEnd().split("\n").slice(-LOG_LINES);
    this.#parts.say([...lines, `The whole log: ${log}`].map((line) => `    ${line}`).join("\n"));
  }
}

function failureOf(ending: Ending, limitMs: number): string | undefined {
  if (ending.kind === "stopped") return "stopped";
  if (ending.kind === "limit") return `not done within ${formatDuration(limitMs)}`;
  if (ending.code === 0) return undefined;
  return typeof ending.code === "number" ? `exit code ${ending.code}` : `killed by ${ending.code}`;
}
