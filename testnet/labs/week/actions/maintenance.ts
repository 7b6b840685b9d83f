/** The operator services the hosts in turn, sets labels and rules, and pauses the guest. */

import { WasmHypervisor } from "../../../../node/test-guest/wasm-hypervisor.ts";
import { type Action, isUsuallyPossible } from "../action.ts";
import { eventually } from "../fault.ts";
import { drawNight, Night } from "../night.ts";
import { OWNER, type Step, step, verbOf } from "../steps.ts";
import { isCheckable } from "./checks.ts";
import { rebootHost } from "./hosts.ts";

const WHILE_PAUSED = [
  "start",
  "migrate",
  "drain",
  "undrain",
  "maintain",
  "label",
  "backup",
  "export",
  "check",
];

/** Whether the model knows what the step does to a paused guest. */
export function suitsPause(step: Step): boolean {
  return WHILE_PAUSED.some((name) => verbOf(step) === `sojourn ${name}`);
}

const maintain: Action = {
  verb: "sojourn maintain",
  weight: (model) => (model.isRunning ? 4 : 1),
  draw: ({ vm }, dice) => drawNight(vm.owner, dice),
  isPossible(model, { words }) {
    const { state, isDrained, isPaused, hasFailover } = model.vm;
    // The hosts share a network namespace, so each would take a QEMU for a guest of its own.
    if (!isCheckable(model) || model.bases !== undefined) return false;
    // A reboot would start such a VM.
    if (state === "crashed" || isDrained) return false;
    return words.includes("with") && !(words.includes("crash") && (isPaused || hasFailover));
  },
  async run(operator, step) {
    const { model, site, domain } = operator;
    const stage = {
      operator,
      domain,
      owner: model.vm.owner,
      excuses: (objection: string) => model.meetsLargerCopy(objection),
      reboot: site.hasBootIds ? (host: string) => rebootHost(operator, host) : undefined,
    };
    const { serviced } = await new Night(stage, step).run();
    for (const host of serviced) model.drained.delete(host);
    // The run is over, and so are its remedies.
    operator.remedies = [];
  },
};

const label: Action = {
  verb: "sojourn label",
  weight: () => 5,
  draw: ({ placement, vm, up }, dice) => placement.draw(vm.name, up, dice),
  isPossible: (model, step) =>
    isUsuallyPossible(model, step) &&
    model.isWhole &&
    model.full.size === 0 &&
    !(step.words.includes("--require") && model.vm.hasFailover),
  async run(operator, step) {
    const { model, site } = operator;
    const mustWork = step.words.includes("--host") || step.host === model.vm.owner;
    if (!(await operator.succeeds(step, { mustWork }))) return;
    model.placement.note(step);
    // A restored data folder would have other labels.
    model.savedFolders.clear();
    for (const host of model.up)
      await eventually(async () => model.placement.checkHosts(host, await site.call(host, "members", {})));
  },
};

/** The operator uses the hypervisor's own tool. `sojourn start` resumes the guest. */
const pause: Action = {
  verb: "pause",
  weight: () => 3,
  draw: () => step(OWNER, "pause the guest"),
  // Only the daemon can reach the monitor of a QEMU that it has started.
  isPossible: (model) =>
    model.isRunning && model.isWhole && model.full.size === 0 && model.bases === undefined,
  async run({ site, model: { vm } }) {
    await new WasmHypervisor({ runDir: site.host(vm.owner).runDir }).suspend(vm.id);
    vm.isPaused = true;
  },
};

export const MAINTENANCE_ACTIONS: readonly Action[] = [maintain, label, pause];
