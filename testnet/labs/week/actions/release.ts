/** The last step of a week on layers: the operator releases the VM, and purges what all hosts have left of it. */

import type { Released } from "../../../../node/contract/api.ts";
import { type Action, isUsuallyPossible } from "../action.ts";
import { checkKeptFiles } from "../data-checks.ts";
import { Fault } from "../fault.ts";
import type { Operator } from "../operator.ts";
import { readImages } from "../saved-files.ts";
import { command, OWNER, type Step } from "../steps.ts";

const release: Action = {
  verb: "sojourn release",
  weight: () => 0,
  draw: ({ vm }) => command(OWNER, `release ${vm.name}`),
  isPossible: (model, step) =>
    isUsuallyPossible(model, step) &&
    model.bases !== undefined &&
    !model.isRunning &&
    model.isWellOwner(step.host),
  async run(operator, step) {
    const { model, domain } = operator;
    const { history } = model;
    if (model.vm.hasFailover) await endFailover(operator, step);
    const { stdout } = await operator.type({ ...step, words: [...step.words, "--json"] }, { mustWork: true });
    model.isReleased = true;
    const { vbds } = JSON.parse(stdout) as Released;
    history.expect("the released VM", readImages(vbds), [history.present]);
    // Both fail on a host that has nothing of the VM.
    for (const host of model.up)
      for (const args of [`destroy ${domain} --purge --only-copy`, `purge ${domain}`])
        await operator.type(command(host, args));
    await checkKeptFiles(operator);
    history.expect("the released VM, after purge,", readImages(vbds), [history.present]);
  },
};

/** Checks that `release` refuses a VM with failover, which would then run twice, and types the remedy. */
async function endFailover(operator: Operator, step: Step): Promise<void> {
  const { code, text } = await operator.type(step);
  if (code === 0) throw new Fault("runs-twice", `a VM with failover was released: ${text}`);
  const remedy = operator.remedies.find(({ words }) => words.includes("end") && words.includes("failover"));
  if (remedy === undefined) throw new Fault("refused", `release names no way to end failover: ${text}`);
  await operator.type(remedy);
  operator.model.vm.hasFailover = false;
}

export const RELEASE_ACTIONS: readonly Action[] = [release];
