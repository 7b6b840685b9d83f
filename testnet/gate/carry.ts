/**
 * Lets a pass on nested hosts count for a later commit. These steps take half of the gate's time, and most changes cannot
 * affect them. No hash can tell which do, so the record keeps the reason of the developer who has decided it.
 */

import type { Commit } from "./commit.ts";
import type { Entry, GateRecord } from "./record.ts";
import type { Step } from "./step.ts";

type Carrying = { record: GateRecord; commit: Commit; reason: string };

/** Records nothing if one of the steps cannot be carried over. */
export function carryOver(steps: readonly Step[], { record, commit, reason }: Carrying): void {
  const passes = steps.map((step) => passToCarry(step, record));
  const where = { at: new Date().toISOString(), commit: commit.id, hash: commit.hash };
  for (const pass of passes.filter(({ step }) => !record.hasPass(step, commit.hash)))
    record.append({ ...pass, result: "carried over", reason, seconds: 0, ...where });
}

function passToCarry({ name, isNested }: Step, record: GateRecord): Entry {
  if (!isNested) throw new Error(`${name} has no nested hosts, and must run for each change`);
  const last = record.lastRun(name);
  if (last === undefined) throw new Error(`${name} has never run: run it`);
  if (record.verdict(name, last.hash)?.result !== "passed")
    throw new Error(
      `${name} has failed with the sources of ${last.commit.slice(0, 8)}: mend that, and run it`,
    );
  return last;
}
