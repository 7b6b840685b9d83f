/** The operator brings the VM back to a backup or a recovery point, or makes a second VM of one. */

import { existsSync, rmSync } from "node:fs";
import { resolve } from "node:path";
import { type Action, isUsuallyPossible } from "../action.ts";
import { adoptSettings, filesOn, statesOn, withPoint } from "../copies.ts";
import { includes, type State } from "../history.ts";
import { readScheduled } from "../history-checks.ts";
import { type Kept, meantBy, spelled } from "../kept-states.ts";
import { HOSTS, type Model } from "../model.ts";
import type { Operator, Typing } from "../operator.ts";
import { readBackup, readImages } from "../saved-files.ts";
import { SCHEDULED } from "../site.ts";
import { command, OWNER, optionOf, type Step } from "../steps.ts";

const SECOND_NAME = "second";

const restore: Action = {
  verb: "sojourn restore",
  weight(model) {
    const { hasOwner, backups, vm } = model;
    if (!hasOwner || backups.size + vm.schedules.size + datedFolders(model).length === 0) return 0;
    return model.isWell(vm.owner) ? 7 : 1;
  },
  draw(model, dice) {
    const { backups, vm, up } = model;
    const dated = (folder: string): string =>
      `--from ${folder} --point @${dice.pick([0, 1, 1, 2, 9])}${dice.pick(["", "", ":time", ":time", ":day"])}`;
    const source = dice.pick([
      ...datedFolders(model).flatMap((folder) => [dated(folder), dated(folder)]),
      ...[...backups.keys()].map((folder) => `--from ${folder}`),
      ...[...vm.schedules.keys()].map((host) => `--point @${dice.below(3)} --on ${host}`),
    ]);
    // Besides the VM's host, only the keeper can read a recovery point.
    const readers = up.filter((host) => source.startsWith("--from") || source.endsWith(host));
    if (dice.chance(0.2))
      return command(
        dice.pick(dice.chance(0.8) ? [OWNER, ...readers] : up),
        `restore ${vm.name} ${source} --as ${SECOND_NAME}`,
      );
    return command(OWNER, `restore ${vm.name} ${source} ${dice.chance(0.9) ? "--yes" : ""}`);
  },
  isPossible: (model, step) =>
    isUsuallyPossible(model, step) &&
    model.hasOwner &&
    !model.down.has(optionOf(step, "--on") ?? "") &&
    (step.words.includes("--from") || step.words.includes("--on")),
  async run(operator, given) {
    const { model } = operator;
    const { history, vm } = model;
    const keeper = optionOf(given, "--on");
    if (!model.hasOwner) return restoreLost(operator, given, {});
    // An operator who follows a remedy answers the question with yes.
    const agreed = "source" in given ? { ...given, words: [...given.words, "--yes"] } : given;
    const { step, candidates, candidatesAfter, isExcused } = await (keeper === undefined
      ? fromFolder(operator, agreed)
      : fromPoint(operator, agreed, keeper));
    const isIntact = keeper === undefined || !model.tampered.has(keeper);
    // A host sends its recovery points only to the VM's owner.
    const mayRead = keeper === undefined || [keeper, vm.owner].includes(step.host);
    const mustWork = candidates.length > 0 && isIntact && mayRead && model.isWell(step.host);
    const typing = { mustWork, isExcused };
    if (step.words.includes("--as")) return restoreAsNew(operator, step, { candidatesAfter, typing });

    const isAgreed = step.words.includes("--yes");
    const sinceMs = Date.now();
    typing.mustWork &&= isAgreed && step.host === vm.owner;
    if (!(await operator.succeeds(step, typing))) return;
    operator.expect(isAgreed, "newer-destroyed", "restore has overwritten the VM without --yes");
    const state = history.expect(
      "the restored VM",
      (await filesOn(operator, vm.owner)) ?? new Map(),
      await candidatesAfter(),
    );
    if (!includes(state, history.present))
      model.rescued.push({ host: vm.owner, state: history.present, why: "what a restore has replaced" });
    history.continueFrom(state, sinceMs);
    vm.state = "shutoff";
    const { name, schedules, hasFailover } = vm;
    await adoptSettings(operator);
    // These settings do not come from the backup.
    Object.assign(vm, { name, schedules, hasFailover });
  },
};

/** What a restore reads. */
type Source = {
  /** With the real name of the state. */
  step: Step;
  /** The states that the step may mean; none if it is to be refused. */
  candidates: readonly State[];
  /** The same after the command. A schedule may have added a state meanwhile. */
  candidatesAfter(): Promise<readonly State[]>;
  isExcused(): Promise<boolean>;
};

async function fromPoint(operator: Operator, given: Step, keeper: string): Promise<Source> {
  const { step, times, isReplaced } = await withPoint(operator, given, keeper);
  const candidates = times.flatMap((at) => operator.model.history.at(at));
  return { step, candidates, candidatesAfter: async () => candidates, isExcused: isReplaced };
}

async function fromFolder(operator: Operator, given: Step): Promise<Source> {
  const { model } = operator;
  const [folder, wanted] = [optionOf(given, "--from")!, optionOf(given, "--point")];
  const keptNow = async (): Promise<Kept["states"]> =>
    (folder === SCHEDULED ? await readScheduled(operator) : model.backups.get(folder)?.kept)?.states ?? [];
  const before = await keptNow();
  const point = wanted && spelled(wanted, before);
  const meantIn = (states: Kept["states"]): State[] => {
    const meant = point === undefined ? states.at(-1) : meantBy(point, states);
    return meant === undefined ? [] : [model.history.find(meant.state.contents)!];
  };
  const candidates =
    point === undefined && before.length === 0 ? statesInFolder(operator, given) : meantIn(before);
  const isBusy = (): boolean =>
    folder === SCHEDULED && operator.outputs.at(-1)!.output.text.includes("uses the folder now");
  return {
    step: { ...given, words: given.words.map((word) => (word === wanted ? point! : word)) },
    candidates,
    candidatesAfter: async () => [...candidates, ...meantIn(await keptNow())],
    // A run has the folder's lock, or has dropped the state.
    isExcused: async () => isBusy() || (before.length > 0 && meantIn(await keptNow()).length === 0),
  };
}

/** Returns the folders with a rule for older states. */
function datedFolders({ backups, backupSchedule }: Model): string[] {
  const own = [...backups].filter(([, { kept }]) => kept !== undefined).map(([folder]) => folder);
  return backupSchedule.kept.states.length > 0 ? [...own, SCHEDULED] : own;
}

/** Brings back a VM that no host has any more. It may get a new id, which no copy on a host knows. */
export async function restoreLost(operator: Operator, step: Step, typing: Typing): Promise<void> {
  const { model, site } = operator;
  const { history, vm } = model;
  const { host } = step;
  const [candidates, sinceMs] = [statesInFolder(operator, step), Date.now()];
  const held = model.down.size > 0 ? await Promise.all(model.up.map((each) => statesOn(operator, each))) : [];
  if (!(await operator.succeeds(step, typing))) return;
  const isNewer = (state: State): boolean =>
    includes(history.present, state) &&
    candidates.every((saved) => includes(state, saved) && !includes(saved, state));
  const hasNewer = held.some((states) => states.length > 0 && states.every(isNewer));
  operator.expect(
    !hasNewer,
    "old-result",
    "the remedies have led to a backup, and a host has a newer replica",
  );
  const { id } = await site.call(host, "show", { domain: step.words[2]! });
  Object.assign(vm, { id, owner: host, state: "shutoff", isDrained: false, stay: vm.stay + 1 });
  const files = (await filesOn(operator, host)) ?? new Map();
  history.continueFrom(history.expect("the restored VM", files, candidates), sinceMs);
  for (const each of HOSTS) model.deletedCopy(each);
  for (const path of model.exports.keys()) rmSync(site.path(path));
  model.exports.clear();
  model.savedFolders.clear();
  model.isInDoubt = false;
  model.wasThrottled = false;
  const detail = await operator.show(host);
  model.placement.adopt(detail);
  // The schedule is in no backup. Only a VM that keeps its id may still have it.
  if (detail.backupSchedule === undefined) model.backupSchedule.terms = undefined;
  await adoptSettings(operator);
}

function statesInFolder({ site, model }: Operator, step: Step): State[] {
  const name = optionOf(step, "--from")!;
  const folder = resolve(site.folder, name);
  const saved = model.backups.get(name);
  if (saved !== undefined) return [model.history.find(saved.state.contents)!];
  const isBackup = "source" in step && existsSync(folder);
  const state = isBackup ? model.history.find(readBackup(folder).contents) : undefined;
  return state === undefined ? [] : [state];
}

/** Checks the new VM's disks, and removes it again. */
async function restoreAsNew(
  operator: Operator,
  step: Step,
  { candidatesAfter, typing }: Pick<Source, "candidatesAfter"> & { typing: Typing },
): Promise<void> {
  if (!(await operator.succeeds(step, typing))) return;
  const { vbdFiles = [] } = await operator.site.call(step.host, "show", { domain: SECOND_NAME });
  operator.model.history.expect("the new VM", readImages(vbdFiles), await candidatesAfter());
  await operator.type(command(step.host, `destroy ${SECOND_NAME} --purge --only-copy`), { mustWork: true });
  operator.remedies = [];
}

export const RESTORE_ACTIONS: readonly Action[] = [restore];
