/** The operator starts, stops, moves and changes the VM. */

import { parseSize } from "../../../../node/system/sizes.ts";
import { pause } from "../../../harness/waiting.ts";
import { type Action, isUsuallyPossible, NEVER_DRAWN } from "../action.ts";
import { filesOn, receivers, untilPoint } from "../copies.ts";
import { HOSTS, type Model, NAMES } from "../model.ts";
import type { Operator } from "../operator.ts";
import { command, OWNER, optionOf, type Step, step } from "../steps.ts";

const DISKS_MAX = 3;
const GROWTH_BYTES = 256 << 10;

function isOff(model: Model): boolean {
  return model.hasOwner && !model.isRunning;
}

const start: Action = {
  verb: "sojourn start",
  weight: (model) => (isOff(model) ? 25 : model.vm.isPaused ? 15 : 0),
  draw: ({ vm }) => command(OWNER, `start ${vm.name}`),
  async run(operator, step) {
    const { model } = operator;
    if (
      !(await operator.succeeds(step, {
        mustWork: (isOff(model) || model.vm.isPaused) && !model.lacksQuorum && model.isWellOwner(step.host),
      }))
    )
      return;
    model.vm.state = "running";
    model.vm.isPaused = false;
    model.vm.isDrained = false;
  },
};

/** `stop` and `destroy` differ only for the guest. Afterwards each replica gets a last recovery point. */
function ending(verb: string, weight: number): Action {
  return {
    verb: `sojourn ${verb}`,
    weight: (model) => (model.isRunning ? weight : 0),
    draw: ({ vm }) => command(OWNER, `${verb} ${vm.name}`),
    isPossible: (model, step) =>
      isUsuallyPossible(model, step) &&
      (!step.words.includes("--purge") || (step.host !== model.vm.owner && !("source" in step))),
    async run(operator, step) {
      const { model } = operator;
      if (step.words.includes("--purge")) return deleteCopy(operator, step);
      const wasRunning = model.isRunning;
      if (!(await operator.succeeds(step, { mustWork: wasRunning && model.isWellOwner(step.host) }))) return;
      // `stop` changes nothing of a VM that is off.
      if (verb === "stop" && isOff(model) && !model.vm.isPaused) return;
      model.vm.state = "shutoff";
      model.vm.isDrained = false;
      if (wasRunning) for (const host of receivers(operator)) await untilPoint(operator, host, 0);
    },
  };
}

/** `overtake a stop after 20 ms`: a script types `start` while `stop` is still at work. Either of them may win. */
const overtake: Action = {
  verb: "overtake",
  weight: (model) => (model.isRunning ? 2 : 0),
  draw: (_, dice) => step(OWNER, `overtake a stop after ${dice.pick([0, 10, 20, 50, 100])} ms`),
  isPossible: (model, { host }) => model.isRunning && model.isWellOwner(host),
  async run(operator, given) {
    const { model, site } = operator;
    const { host } = given;
    const type = (verb: string): Promise<boolean> =>
      operator.succeeds(command(host, `${verb} ${model.vm.name}`));
    const [isStopped, isStarted] = await Promise.all([
      type("stop"),
      pause(Number(optionOf(given, "after"))).then(() => type("start")),
    ]);
    const runs = site.hostsWithGuest().includes(host);
    const message = `the guest ${runs ? "runs, and start" : "is off, and stop"} has failed`;
    operator.expect(runs ? isStarted || !isStopped : isStopped, "not-done", message);
    model.vm.state = runs ? "running" : "shutoff";
    // A refusal has named the state of a moment ago.
    operator.remedies = [];
    await operator.guest.write();
  },
};

/** No seed draws this. A list may name it, and `follow remedies` may type it. */
async function deleteCopy(operator: Operator, step: Step): Promise<void> {
  const { model } = operator;
  operator.expect(step.host !== model.vm.owner, "dead-end", "the remedy would delete the VM itself");
  if (await operator.succeeds(step)) model.deletedCopy(step.host);
}

const migrate: Action = {
  verb: "sojourn migrate",
  weight: (model) => (model.hasOwner ? 8 : 0),
  draw(model, dice) {
    const to = dice.pick(dice.chance(0.9) ? model.others : HOSTS);
    return command(OWNER, `migrate ${model.vm.name} ${to} ${dice.chance(0.1) ? "--drop-points" : ""}`);
  },
  // `status` advises --auto for a broken rule, also if the hosts with the label cannot take the VM now.
  isPossible: (model, step) =>
    isUsuallyPossible(model, step) && (!step.words.includes("--auto") || model.destinations.length > 0),
  async run(operator, step) {
    const { model } = operator;
    const { placement } = model;
    const named = optionOf(step, "--to") ?? step.words[3]!;
    const mustWork =
      model.isWellOwner(step.host) && model.isWell(named) && named !== step.host && placement.allows(named);
    const hasMoved = await operator.guest.writeUntilGone(operator.succeeds(step, { mustWork }));
    const to = hasMoved && named === "--auto" ? (await operator.show(step.host)).hostName : named;
    if (model.hasOwner)
      operator.guest.settle((await filesOn(operator, hasMoved ? to : model.vm.owner)) ?? new Map());
    if (!hasMoved || to === model.vm.owner) return;
    placement.checkMove(to);
    if (step.words.includes("--drop-points")) model.giveUp(to);
    model.movedTo(to);
  },
};

const resize: Action = {
  verb: "sojourn resize",
  weight: (model) => (model.hasOwner ? 3 : 0),
  draw({ vm }, dice) {
    const [disk, bytes] = dice.pick([...vm.disks]);
    return command(OWNER, `resize ${vm.name} ${disk} ${(bytes + GROWTH_BYTES) / 1024}KiB`);
  },
  async run(operator, step) {
    const { model } = operator;
    const [disk = "", size = ""] = step.words.slice(3);
    const bytes = parseSize(size)!;
    const mustWork = model.isWellOwner(step.host) && bytes > (model.vm.disks.get(disk) ?? Infinity);
    if (!(await operator.succeeds(step, { mustWork }))) return;
    model.vm.disks.set(disk, bytes);
    model.grownSizes.add(bytes);
  },
};

/** Renames the VM, adds a disk, or changes the memory. */
const set: Action = {
  verb: "sojourn set",
  weight: (model) => (isOff(model) ? 14 : model.hasOwner ? 2 : 0),
  draw(model, dice) {
    const { name, disks, memoryBytes } = model.vm;
    const rename = `--name ${NAMES.find((other) => other !== name)}`;
    const memory = `--memory ${memoryBytes / 2 ** 20 + 1}MiB`;
    const disk = disks.size < DISKS_MAX ? `--disk data${disks.size}=512KiB` : memory;
    return command(OWNER, `set ${name} ${dice.pick(isOff(model) ? [disk, disk, memory, rename] : [rename])}`);
  },
  async run(operator, step) {
    const { model } = operator;
    const { vm } = model;
    const [name, memory, disk] = ["--name", "--memory", "--disk"].map((option) => optionOf(step, option));
    const [diskName = "", size = ""] = disk?.split("=") ?? [];
    const isAllowed = name === undefined ? isOff(model) && !vm.disks.has(diskName) : name !== vm.name;
    if (!(await operator.succeeds(step, { mustWork: isAllowed && model.isWellOwner(step.host) }))) return;
    if (name !== undefined) vm.name = name;
    if (memory !== undefined) vm.memoryBytes = parseSize(memory)!;
    if (disk !== undefined) vm.disks.set(diskName, parseSize(size)!);
  },
};

/** Puts a reminder away, or acknowledges an event. It is typed only as a remedy. */
const status: Action = {
  verb: "sojourn status",
  ...NEVER_DRAWN,
  run: async (operator, step) => void (await operator.type(step)),
};

export const VM_ACTIONS: readonly Action[] = [
  start,
  ending("stop", 6),
  ending("destroy", 1),
  overtake,
  migrate,
  resize,
  set,
  status,
];
