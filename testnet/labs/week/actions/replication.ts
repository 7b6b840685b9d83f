/** The operator sets up, changes and ends replication, and time passes. */

import { closeSync, openSync, writeSync } from "node:fs";
import { parseDuration } from "../../../../node/system/durations.ts";
import { type Action, isUsuallyPossible } from "../action.ts";
import { adoptSettings, receivers, untilPoint } from "../copies.ts";
import { eventually, Fault } from "../fault.ts";
import { HOSTS, isFast, type Model } from "../model.ts";
import type { Operator } from "../operator.ts";
import { command, OWNER, optionOf, type Step, step } from "../steps.ts";

/** A small image has its tables in its first five clusters. */
const QCOW2_DATA_START = 5 << 16;

const protect: Action = {
  verb: "sojourn protect",
  weight: (model) => (!model.hasOwner ? 0 : model.vm.schedules.size === 0 ? 25 : 9),
  draw(model, dice) {
    const { name, schedules, hasFailover } = model.vm;
    const typed = (options: string): Step => command(OWNER, `protect ${name} ${options}`);
    if (schedules.size > 0 && dice.chance(0.2))
      return typed(`--off ${dice.pick([...schedules.keys(), "all"])}`);
    if (hasFailover && dice.chance(0.1)) return typed("--no-failover");
    const on = `--on ${dice.pick(model.others)} --every ${dice.pick(["1h", "1h", "10s"])}`;
    const keep = dice.pick(["", "--keep 1", "--keep 2", "--keep 3"]);
    const usual = model.wasThrottled ? "--bandwidth unlimited" : "";
    return typed(
      `${on} ${keep} ${dice.chance(0.2) ? "--failover" : dice.chance(0.05) ? "--bandwidth 1KiB" : usual}`,
    );
  },
  isPossible(model, step) {
    const mayVote =
      !model.wasFolderRestored && model.down.size === 0 && model.full.size + model.tampered.size === 0;
    const isRestart = step.words.includes("--failover");
    // `status` advises --auto for a replica on a revoked host, also if no other host is left.
    const isFree = (host: string): boolean =>
      model.destinations.includes(host) && !model.vm.schedules.has(host);
    return (
      isUsuallyPossible(model, step) &&
      (!step.words.includes("--auto") || model.others.some(isFree)) &&
      (!isRestart || (mayVote && !model.placement.hasRule && step.words.includes("--on")))
    );
  },
  async run(operator, step) {
    const { model } = operator;
    const { vm } = model;
    const [on, off] = [optionOf(step, "--on"), optionOf(step, "--off")];
    const isFine =
      on === undefined ? off === "all" || vm.schedules.has(off ?? "") : on !== vm.owner && model.isWell(on);
    if (!(await operator.succeeds(step, { mustWork: isFine && model.isWellOwner(step.host) }))) return;
    if (off === "all") vm.schedules.clear();
    else if (off !== undefined) vm.schedules.delete(off);
    if (off === "all" || step.words.includes("--no-failover")) vm.hasFailover = false;
    if (step.words.includes("--auto")) {
      await adoptSettings(operator);
      for (const host of receivers(operator)) await untilPoint(operator, host, 0);
    }
    // Without --on, --failover chooses the host for a replica.
    if (on === undefined) return step.words.includes("--failover") ? adoptSettings(operator) : undefined;
    const [before, limit, every] = [
      vm.schedules.get(on),
      optionOf(step, "--bandwidth"),
      optionOf(step, "--every"),
    ];
    const isThrottled = limit === undefined ? before?.isThrottled === true : limit !== "unlimited";
    const everySeconds = every === undefined ? (before?.everySeconds ?? 60) : parseDuration(every)! / 1000;
    model.choices.chose(on);
    vm.schedules.set(on, { everySeconds, isThrottled });
    model.wasThrottled ||= isThrottled;
    const isFailover = step.words.includes("--failover");
    vm.hasFailover ||= isFailover;
    // Failover boots a VM that has crashed.
    if (isFailover && vm.state === "crashed") vm.state = "running";
    if (!receivers(operator).includes(on)) return;
    await untilPoint(operator, on, 0);
    if (isFailover) await untilReady(operator);
  },
};

async function untilReady(operator: Operator): Promise<void> {
  const { vm } = operator.model;
  if (vm.state !== "running") return;
  await eventually(async () => {
    const { restart } = await operator.show(vm.owner);
    if (restart?.state !== "ready") throw new Fault("not-done", `no host would take over: ${restart?.says}`);
  });
}

export function hasFastReplica(model: Model): boolean {
  return model.isRunning && [...model.vm.schedules.values()].some(isFast);
}

/** Waits until each replica of every 10 s has a new recovery point. */
export async function untilNextPoints(operator: Operator): Promise<void> {
  const sinceMs = Date.now();
  const { model } = operator;
  for (const host of model.isRunning ? receivers(operator) : [])
    if (isFast(model.vm.schedules.get(host)!)) await untilPoint(operator, host, sinceMs);
}

const wait: Action = {
  verb: "wait",
  weight: (model) => (hasFastReplica(model) ? 3 : 0),
  draw: () => step(OWNER, "wait for points"),
  run: untilNextPoints,
};

const purge: Action = {
  verb: "sojourn purge",
  weight: (model) => (model.rescued.length > 0 ? 2 : 1),
  draw: (model, dice) => command(dice.pick(HOSTS), `purge ${model.vm.name}`),
  async run(operator, step) {
    if (await operator.succeeds(step)) operator.model.giveUp(step.host);
  },
};

/** Another program writes to a replica, as when a user mounts it to fetch a file. */
const tamper: Action = {
  verb: "tamper",
  weight: (model) => (model.vm.schedules.size > 0 ? 1 : 0),
  draw: (model, dice) => step(dice.pick([...model.vm.schedules.keys()]), "tamper with replica"),
  // The model does not know what an adoption of such a replica should give.
  isPossible: (model, { host }) =>
    model.hasOwner &&
    model.others.includes(host) &&
    !model.vm.hasFailover &&
    model.vm.schedules.get(host)?.everySeconds === 3600 &&
    !model.wasThrottled &&
    !model.rescued.some((each) => each.host === host),
  async run(operator, { host }) {
    const path = (await operator.show(host)).vbdFiles?.[0]?.path;
    if (path === undefined || (await operator.replicaOn(host)) === undefined) return;
    const file = openSync(path, "r+");
    writeSync(
      file,
      "written by another program",
      path.endsWith(".qcow2") ? QCOW2_DATA_START + 40_000 : 40_000,
    );
    closeSync(file);
    operator.model.tampered.add(host);
    operator.model.onceTampered.add(host);
    operator.model.changedAtMs.set(host, Date.now());
  },
};

export const REPLICATION_ACTIONS: readonly Action[] = [protect, wait, purge, tamper];
