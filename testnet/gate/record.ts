/** `testnet/gate.jsonl`: one line for each run of a step. Lines are only appended. */

import { appendFileSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { z } from "zod";
import { isPresent } from "../../storage/files/missing.ts";

export const RECORD_FILE = "testnet/gate.jsonl";

const EntrySchema = z.object({
  step: z.string(),
  result: z.enum(["passed", "failed", "not run", "carried over"]),
  /** Why it has failed, was not run, or need not run again. */
  reason: z.string().optional(),
  seeds: z.string().optional(),
  seconds: z.number(),
  at: z.iso.datetime(),
  commit: z.string(),
  hash: z.string(),
  versions: z.record(z.string(), z.string()),
});
export type Entry = z.infer<typeof EntrySchema>;

export class GateRecord {
  readonly #file: string;
  readonly #entries: Entry[];

  /** Throws if a line cannot be read, because that line might be a failure. */
  constructor(root: string) {
    this.#file = join(root, RECORD_FILE);
    const lines = isPresent(this.#file) ? readFileSync(this.#file, "utf8").split("\n") : [];
    const entries = lines.flatMap((line, index) => (line.trim() === "" ? [] : [parse(line, index + 1)]));
    // A merge of two machines' records leaves the lines in any order.
    this.#entries = entries.toSorted((a, b) => Date.parse(a.at) - Date.parse(b.at));
  }

  append(entry: Entry): void {
    const isCut = isPresent(this.#file) && /[^\n]$/.test(readFileSync(this.#file, "utf8"));
    appendFileSync(this.#file, `${isCut ? "\n" : ""}${JSON.stringify(entry)}\n`, { flush: true });
    this.#entries.push(entry);
  }

  /** Returns the entry that decides about a step with this hash. A failure counts more than any pass. */
  verdict(step: string, hash: string): Entry | undefined {
    return (
      this.last(step, { hash, result: "failed" }) ??
      this.last(step, { hash, result: "passed" }) ??
      this.last(step, { hash, result: "carried over" }) ??
      this.last(step, { hash })
    );
  }

  /** True if the step has passed with this hash, or an earlier pass was carried over to it. */
  hasPass(step: string, hash: string): boolean {
    return (["passed", "carried over"] as const).some((result) => this.last(step, { hash, result }));
  }

  last(step: string, { hash, result }: Partial<Pick<Entry, "hash" | "result">>): Entry | undefined {
    return this.#entries.findLast(
      (entry) =>
        entry.step === step &&
        entry.hash === (hash ?? entry.hash) &&
        entry.result === (result ?? entry.result),
    );
  }

  /** Returns the step's last pass or failure, with any hash. */
  lastRun(step: string): Entry | undefined {
    return this.#entries.findLast(
      (entry) => entry.step === step && ["passed", "failed"].includes(entry.result),
    );
  }
}

function parse(line: string, number: number): Entry {
  try {
    return EntrySchema.parse(JSON.parse(line));
  } catch (cause) {
    throw new Error(`line ${number} of ${RECORD_FILE} is damaged: mend it, or remove it`, { cause });
  }
}
