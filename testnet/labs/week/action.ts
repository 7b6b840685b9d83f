/** The form of an action: something that the operator does, or that happens to a host. */

import type { Dice } from "./dice.ts";
import type { Model } from "./model.ts";
import type { Operator } from "./operator.ts";
import type { Step } from "./steps.ts";

export type Action = {
  /** The first words of its steps: "sojourn stop", or "lose" for something that is no command. */
  verb: string;
  /** How likely it is drawn now, compared with the others; 0 for never. */
  weight(model: Model): number;
  draw(model: Model, dice: Dice): Step;
  /**
   * Whether the model can follow the step now. By default it can if the step's host is up and the VM is not in doubt. A
   * command that Sojourn should refuse is possible.
   */
  isPossible?(model: Model, step: Step): boolean;
  /** Carries the step out, checks its own result, and updates the model. The checks of every step follow. */
  run(operator: Operator, step: Step): Promise<void>;
};

/** For an action that only the bad day or a remedy brings about. */
export const NEVER_DRAWN: Pick<Action, "weight" | "draw"> = {
  weight: () => 0,
  draw: () => ({ host: "", words: [] }),
};

export function isUsuallyPossible(model: Model, { host }: Step): boolean {
  return !model.down.has(host) && !model.isInDoubt;
}
