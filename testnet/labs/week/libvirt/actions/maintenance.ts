/** The operator drains and services hosts, sets labels and rules, and pauses the guest. */

import { eventually } from "../../fault.ts";
import { drawNight, Night } from "../../night.ts";
import { command, OWNER, optionOf, type Step, step, verbOf } from "../../steps.ts";
import { type Model, NAME } from "../model.ts";
import type { Action } from "../operator.ts";

/** libvirt's records of checkpoints and external snapshots do not travel. */
const HELD_BY_LIBVIRT = /checkpoint|snapshot/;
const WHILE_PAUSED = [
  "start",
  "migrate",
  "drain",
  "undrain",
  "maintain",
  "label",
  "protect",
  "backup",
  "export",
];

/** Whether the model knows what the step does to a paused guest. */
export function suitsPause(typed: Step): boolean {
  const verbs = ["virsh resume", "kill", ...WHILE_PAUSED.map((name) => `sojourn ${name}`)];
  return verbs.includes(verbOf(typed));
}

function isQuiet({ hasOwner, down, job }: Model): boolean {
  return hasOwner && down === undefined && job === undefined;
}

/** It is typed only if its plan has no obstacle, because this guest ignores a request to shut down. */
const drain: Action = {
  verb: "sojourn drain",
  weight: () => 4,
  draw: ({ others }, dice) =>
    command(OWNER, `drain ${dice.pick(["--nearest", `--to ${dice.pick(others)}`])}`),
  isPossible: (model, { host }) => isQuiet(model) && model.isRunning && host === model.owner,
  async run(operator, typed) {
    const { model } = operator;
    const { placement, drained, others } = model;
    const { host, words } = typed;
    const to = optionOf(typed, "--to");
    const goals = others.filter((each) => placement.allows(each) && (to ? each === to : !drained.has(each)));
    const plan = await eventually(async () => {
      const output = await operator.type({ host, words: [...words, "--dry-run"] });
      const isRight = output.code === 0 || goals.length === 0 || HELD_BY_LIBVIRT.test(output.text);
      operator.expect(isRight, "refused", `[${goals}] could take the VM, and the plan says: ${output.text}`);
      return output;
    });
    if (plan.code !== 0) return plan;
    drained.add(host);
    const output = await operator.type(typed, { mustWork: true });
    const { hostName } = await operator.show(host);
    operator.expect(hostName !== host, "not-done", `the VM is on ${hostName}, after: ${output.text}`);
    placement.checkMove(hostName);
    await placement.checkHome(host, hostName, () => operator.show(hostName));
    model.movedTo(hostName);
    return output;
  },
};

const undrain: Action = {
  verb: "sojourn undrain",
  weight: ({ drained }) => (drained.size > 0 ? 15 : 0),
  draw: ({ drained }, dice) =>
    command(dice.pick([...drained]), `undrain ${dice.chance(0.8) ? "--back" : ""}`),
  // `--back` would also start a VM that has crashed.
  isPossible: (model) => isQuiet(model) && model.isRunning,
  async run(operator, typed) {
    const { model } = operator;
    const { host, words } = typed;
    const fetches = words.includes("--back") && model.placement.home === host;
    const output = await operator.type(typed, { mustWork: !fetches });
    model.drained.delete(host);
    const mayFail = !model.placement.allows(host) || HELD_BY_LIBVIRT.test(output.text);
    operator.expect(output.code === 0 || mayFail, "refused", `the VM does not return: ${output.text}`);
    if (fetches && output.code === 0) model.movedTo(host);
    return output;
  },
};

const maintain: Action = {
  verb: "sojourn maintain",
  weight: () => 4,
  draw: ({ owner }, dice) => drawNight(owner, dice),
  isPossible: (model, { words }) =>
    isQuiet(model) && model.isRunning && !(model.isPaused && words.includes("crash")),
  async run(operator, typed) {
    const { id, owner, drained } = operator.model;
    const excuses = (objection: string): boolean => HELD_BY_LIBVIRT.test(objection);
    const night = new Night({ operator, domain: id!, owner, excuses, reboot: undefined }, typed);
    const { serviced, output } = await night.run();
    for (const host of serviced) drained.delete(host);
    return output;
  },
};

const label: Action = {
  verb: "sojourn label",
  weight: () => 4,
  draw: ({ placement, up }, dice) => placement.draw(NAME, up, dice),
  isPossible: (model) => model.hasOwner && model.down === undefined,
  async run(operator, typed) {
    const { model, site } = operator;
    const output = await operator.type(typed, { mustWork: true });
    model.placement.note(typed);
    for (const host of model.up)
      await eventually(async () => model.placement.checkHosts(host, await site.call(host, "members", {})));
    return output;
  },
};

function pausing(verb: "suspend" | "resume"): Action {
  const pauses = verb === "suspend";
  return {
    verb: `virsh ${verb}`,
    weight: () => (pauses ? 3 : 10),
    draw: () => step(OWNER, `virsh ${verb} ${NAME}`),
    isPossible: (model) => isQuiet(model) && model.isRunning && model.isPaused !== pauses,
    async run(operator, typed) {
      const output = await operator.type(typed, { mustWork: true });
      operator.model.isPaused = pauses;
      return output;
    },
  };
}

export const MAINTENANCE_ACTIONS: readonly Action[] = [
  drain,
  undrain,
  maintain,
  label,
  pausing("suspend"),
  pausing("resume"),
];
