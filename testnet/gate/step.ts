/** A step of the release gate, or a run of the soak. */

import { LABS, type Lab, type LabName } from "../labs.ts";
import type { Need } from "./needs.ts";

export type Step = {
  name: string;
  /** A shell command that runs in the checkout's top folder. The step passes if it exits with 0. */
  command: string;
  /** An estimate for two cores. */
  minutes: number;
  limitMinutes: number;
  needs: readonly Need[];
};

export type StepOptions = { minutes: number; needs?: readonly Need[]; isNested?: boolean };

const LIMIT_FACTOR = { plain: 3, nested: 5 };
/** A first run also downloads and builds what it uses. On slow cores, one move between nested hosts takes 11 minutes. */
const LIMIT_MINUTES_MIN = { plain: 20, nested: 90 };

export function step(name: string, command: string, { minutes, needs = [], isNested }: StepOptions): Step {
  const kind = isNested ? "nested" : "plain";
  const limitMinutes = Math.max(LIMIT_MINUTES_MIN[kind], minutes * LIMIT_FACTOR[kind]);
  return { name, command, minutes, limitMinutes, needs };
}

/** Returns a step that runs a lab. `name` is the lab's, with or without a suffix. `before` is typed before its command. */
export function labStep(
  name: LabName | `${LabName}-${string}`,
  args: string,
  { before, needs = [], ...options }: StepOptions & { before?: string },
): Step {
  const labName = (Object.keys(LABS) as LabName[]).find((each) => isNamed(name, each))!;
  const lab: Lab = LABS[labName];
  // Without npm in between: it would pass a signal on that the lab has got already, and so end the lab's clean-up.
  const command = [before, "node testnet/main.ts", labName, args].filter(Boolean).join(" ");
  return step(name, command, {
    isNested: lab.isNested === true,
    ...options,
    needs: [...lab.needs, ...needs],
  });
}

/** Returns those of `all` that the user has named, or all if there is no name. `week` also stands for `week-…`. */
export function named<T extends { name: string }>(all: readonly T[], names: readonly string[]): T[] {
  const unknown = names.find((typed) => !all.some(({ name }) => isNamed(name, typed)));
  if (unknown !== undefined) throw new Error(`nothing is called ${unknown}; --help lists the names`);
  return all.filter(({ name }) => names.length === 0 || names.some((typed) => isNamed(name, typed)));
}

function isNamed(name: string, typed: string): boolean {
  return name === typed || name.startsWith(`${typed}-`);
}
