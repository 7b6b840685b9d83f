/**
 * Lets a pass count for a later commit. Steps on nested hosts take half of the gate's time, and most changes cannot
 * affect them. Local steps must pass with the released product, but a mended lab does not concern the other labs. No hash
 * can tell which changes matter, so the record keeps the reason of the developer who has decided it.
 */

import { type Commit, productChanges } from "./commit.ts";
import type { Entry, GateRecord } from "./record.ts";
import type { Step } from "./step.ts";

type Carrying = { root: string; record: GateRecord; commit: Commit; reason: string };

/** The reason stands in a cell of `runs.md`, and the test of the docs limits the length of a cell. */
const REASON_MAX = 95;

/** Records nothing if one of the steps cannot be carried over. */
export function carryOver(steps: readonly Step[], carrying: Carrying): void {
  const { record, commit, reason } = carrying;
  if (reason.length > REASON_MAX)
    throw new Error(`the reason has ${reason.length} characters: shorten it to ${REASON_MAX}`);
  const passes = steps.map((step) => passToCarry(step, carrying));
  const where = { at: new Date().toISOString(), commit: commit.id, hash: commit.hash };
  for (const pass of passes.filter(({ step }) => !record.hasPass(step, commit.hash)))
    record.append({ ...pass, result: "carried over", reason, seconds: 0, ...where });
}

function passToCarry({ name, isNested }: Step, { root, record, commit }: Carrying): Entry {
  const last = record.lastRun(name);
  if (last === undefined) throw new Error(`${name} has never run: run it`);
  if (record.verdict(name, last.hash)?.result !== "passed")
    throw new Error(
      `${name} has failed with the sources of ${last.commit.slice(0, 8)}: mend that, and run it`,
    );
  const [changed] = isNested ? [] : productChanges(root, last.commit, commit.id);
  if (changed !== undefined)
    throw new Error(`${name} has no nested hosts, and ${changed} has changed since its last pass: run it`);
  return last;
}
