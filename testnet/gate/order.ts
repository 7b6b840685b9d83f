/** Chooses the steps that the gate runs, and their order. */

import type { GateRecord } from "./record.ts";
import type { Step } from "./step.ts";

/** A single step, or the steps that share nested hosts. */
export type Series = readonly Step[];

/** A name also stands for all steps that begin with it and a hyphen. No names stand for all steps. */
export function stepsNamed(steps: readonly Step[], names: readonly string[]): readonly Step[] {
  const matches = (step: Step, name: string): boolean => `${step.name}-`.startsWith(`${name}-`);
  const unknown = names.find((name) => !steps.some((step) => matches(step, name)));
  if (unknown !== undefined) throw new Error(`there is no step ${unknown}; --status lists the steps`);
  return names.length === 0 ? steps : steps.filter((step) => names.some((name) => matches(step, name)));
}

/**
 * Returns each series that has a wanted step without a pass with this hash. Those whose last run has failed come first.
 * Then come those that have never run, in the table's order, and then those whose last run is the oldest.
 */
export function seriesToRun(
  steps: readonly Step[],
  { wanted, record, hash }: { wanted: readonly Step[]; record: GateRecord; hash: string },
): Series[] {
  const isOpen = (step: Step): boolean => wanted.includes(step) && !record.hasPass(step.name, hash);
  const rankOf = ({ name }: Step): number => {
    const last = record.lastRun(name);
    return last === undefined ? 0 : last.result === "failed" ? -1 : Date.parse(last.at);
  };
  return [...Map.groupBy(steps, (step) => step.hosts ?? step).values()]
    .filter((series) => series.some(isOpen))
    .map((series) => ({
      series: series.slice(0, series.findLastIndex(isOpen) + 1),
      rank: Math.min(...series.filter(isOpen).map(rankOf)),
    }))
    .toSorted((a, b) => a.rank - b.rank)
    .map(({ series }) => series);
}

/** Returns the time of the step's last pass, or else the table's estimate. */
export function expectedMs({ name, minutes }: Step, record: GateRecord): number {
  return 1000 * (record.last(name, { result: "passed" })?.seconds ?? 60 * minutes);
}
