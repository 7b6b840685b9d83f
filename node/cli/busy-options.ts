/** The options of `migrate`, `drain` and `plan` for a guest that writes memory faster than the link carries it. */

import { type Command, InvalidArgumentError } from "commander";
import { conflictIn, IF_BUSY, type IfBusy } from "../../protocol/pause-policy.ts";
import { type BusyOptions, DAY_MS } from "../contract/fields.ts";
import { parseDuration } from "../system/durations.ts";

export type BusyCliOptions = { maxDowntime?: number; ifBusy?: IfBusy[] };

export function withBusyOptions(
  command: Command,
  choices = "slow (the default), restart, slow,restart or stay",
): Command {
  return command
    .option("--max-downtime <time>", "longest pause, such as 500ms; else the VM stays", downtime)
    .option("--if-busy <choices>", `if its pause would be too long: ${choices}`, ifBusy);
}

/** Returns only the options that were typed. */
export function busyParamsOf({ maxDowntime, ifBusy }: BusyCliOptions): BusyOptions {
  return { ...(maxDowntime !== undefined && { downtimeMaxMs: maxDowntime }), ...(ifBusy && { ifBusy }) };
}

function downtime(text: string): number {
  const ms = parseDuration(text);
  if (ms !== undefined && ms >= 1 && ms <= DAY_MS) return ms;
  throw new InvalidArgumentError("It must be a duration from 1ms to 24h, such as 500ms or 2s.");
}

function ifBusy(text: string): IfBusy[] {
  const choices = text.split(",").map((word) => {
    const choice = IF_BUSY.find((each) => each === word.trim().toLowerCase());
    if (choice !== undefined) return choice;
    throw new InvalidArgumentError("It must be slow, restart, slow,restart or stay.");
  });
  const conflict = conflictIn(choices);
  if (conflict !== undefined) throw new InvalidArgumentError(`Choose one: ${conflict}.`);
  return [...new Set(choices)];
}
