/** One week of a libvirt VM: carries out steps that a seed draws or a list names, and checks everything after each. */

import { messageOf } from "../../../../protocol/errors.ts";
import type { Output } from "../../../harness/terminal.ts";
import { pause } from "../../../harness/waiting.ts";
import { Dice } from "../dice.ts";
import { Fault } from "../fault.ts";
import { checkListedStates } from "../listed-states.ts";
import { HOSTS } from "../model.ts";
import { FOLLOW, lineOf, OWNER, type Step, step, verbOf } from "../steps.ts";
import type { Done, Outcome, Plan } from "../week.ts";
import { BACKUP_ACTIONS } from "./actions/backups.ts";
import { DISK_ACTIONS } from "./actions/disks.ts";
import { EARLY_START_ACTIONS } from "./actions/early-start.ts";
import { HOST_ACTIONS } from "./actions/hosts.ts";
import { MAINTENANCE_ACTIONS, suitsPause } from "./actions/maintenance.ts";
import { OTHER_BACKUP_ACTIONS } from "./actions/other-backups.ts";
import { VM_ACTIONS } from "./actions/vm.ts";
import { checkPlace, checkPoints, checkVm } from "./checks.ts";
import { type Model, NAME } from "./model.ts";
import { DURING, MOMENTS, splitMoment } from "./moments.ts";
import type { Action, Operator } from "./operator.ts";
import { findWayOut } from "./way-out.ts";

const ACTIONS: readonly Action[] = [
  ...VM_ACTIONS,
  ...BACKUP_ACTIONS,
  ...HOST_ACTIONS,
  ...DISK_ACTIONS,
  ...OTHER_BACKUP_ACTIONS,
  ...MAINTENANCE_ACTIONS,
  ...EARLY_START_ACTIONS,
];

/** The last steps of a drawn week. The reboot shows whether libvirt's definition has the guest's writes. */
const ENDING: readonly string[] = [
  `virsh resume ${NAME}`,
  `virsh blockjob ${NAME} --pivot`,
  `virsh domjobabort ${NAME}`,
  `${FOLLOW} remedies`,
  "reboot guest",
];
const DRAWS_MAX = 200;
/** What `virsh` says while Sojourn copies the disks. */
const LOCKED = /sojourn-lock|Need a root block node|Job ID .* already in use/;
const LOCK_ENDS_WITHIN_MS = 20_000;
const RETRY_MS = 200;

export async function runWeek(operator: Operator, plan: Plan): Promise<Outcome> {
  const { model } = operator;
  const done: Done[] = [];
  let fault: Fault | undefined;
  try {
    for (const given of "steps" in plan ? plan.steps : drawn(model, plan)) {
      const typed = resolved(model, given);
      // Shrinking may have removed a step that this one needs.
      if (!isPossible(model, typed)) continue;
      const entry: Done = { step: given, typed, code: 0, isRemedy: false };
      done.push(entry);
      if (verbOf(typed) === FOLLOW) await findWayOut(operator, (remedy) => follow(operator, remedy, entry));
      else entry.code = (await take(operator, typed))?.code ?? 0;
    }
  } catch (error) {
    fault = error instanceof Fault ? error : new Fault("broken", messageOf(error));
    operator.note(`FAULT ${fault.kind}: ${error instanceof Error ? error.stack : fault.message}`);
  }
  return { done, ...(fault && { fault }), transcript: `${operator.transcript.join("\n")}\n` };
}

/** Draws each step when the last one is done. */
function* drawn(model: Model, { seed, length, without }: Extract<Plan, { seed: number }>): Generator<Step> {
  const dice = new Dice(`libvirt ${seed}`);
  // Each seed has its own favourites, so that some weeks repeat a few actions often.
  const tastes = new Map(ACTIONS.map((action) => [action, dice.pick([0.2, 1, 1, 3])]));
  const wanted = ACTIONS.filter(({ verb }) => !without.includes(verb.split(" ").at(-1)!));
  for (let index = 0; index < length; index++) {
    const own = new Dice(`libvirt ${seed} ${index}`);
    for (let left = DRAWS_MAX; left > 0; left--) {
      const action = own.weighted(wanted, (each) => tastes.get(each)! * each.weight(model));
      const { host, words } = action.draw(model, own);
      const moment =
        action.moments !== undefined && own.chance(0.5) ? [DURING, own.pick(action.moments)] : [];
      const next = { host, words: [...words, ...moment] };
      if (!isPossible(model, resolved(model, next))) continue;
      yield next;
      break;
    }
  }
  // A lost host stays away if the VM has a replica.
  if (!model.hasOwner && model.checkedPoints.size === 0) yield step(OWNER, "boot");
  for (const text of ENDING) yield step(OWNER, text);
}

async function take(operator: Operator, typed: Step): Promise<Output | undefined> {
  const { model, guest } = operator;
  const { step: plain, moment } = splitMoment(typed);
  const end = moment === undefined ? undefined : await MOMENTS[moment]!.hold(operator);
  await guest.write();
  operator.note(`--- ${lineOf(typed)} (after write ${model.history.present.number})`);
  let output = await actionOf(plain)!.run(operator, plain);
  if (end !== undefined) {
    await checkVm(operator);
    await guest.write();
    await end();
  }
  if (LOCKED.test(output?.stderr ?? "")) output = (await tryAgain(operator, plain)) ?? output;
  await checkPlace(operator);
  await checkVm(operator);
  await checkPoints(operator);
  await checkListedStates(operator, (model.hasOwner && (await operator.show(model.owner)).protection) || []);
  return output;
}

/** Repeats a command of `virsh` until the disks are unlocked, as the manual tells scripts to. The VM may have moved. */
async function tryAgain(operator: Operator, { words }: Step): Promise<Output | undefined> {
  const { model } = operator;
  await checkVm(operator);
  const again = { host: model.owner, words };
  if (!isPossible(model, again)) return undefined;
  for (const deadline = performance.now() + LOCK_ENDS_WITHIN_MS; ; await pause(RETRY_MS)) {
    const output = await actionOf(again)!.run(operator, again);
    if (!LOCKED.test(output?.stderr ?? "")) return output;
    if (performance.now() > deadline) throw new Fault("refused", `the disks stay locked: ${output?.stderr}`);
  }
}

/** Types a printed command. Its action, if it has one, checks it and updates the model. */
async function follow(operator: Operator, remedy: Step, within: Done): Promise<Output> {
  const entry: Done = { step: remedy, typed: remedy, code: 0, isRemedy: true };
  within.followed = [...(within.followed ?? []), entry];
  const hasAction = isPossible(operator.model, remedy);
  const output = (hasAction ? await take(operator, remedy) : undefined) ?? (await operator.type(remedy));
  if (!hasAction && verbOf(remedy) === "sojourn undrain") await noteUndrain(operator, remedy.host);
  entry.code = output.code;
  return output;
}

/** The action is only for a running VM. `undrain --back` fetches one that is off, too, and starts it if it has crashed. */
async function noteUndrain(operator: Operator, host: string): Promise<void> {
  const { model } = operator;
  model.drained.delete(host);
  const { hostName, state } = await operator.show(host);
  if (hostName !== host) return;
  if (host !== model.owner) model.movedTo(host);
  model.isRunning ||= state === "running";
}

function resolved({ owner }: Model, given: Step): Step {
  return given.host === OWNER ? { ...given, host: owner } : given;
}

function isPossible(model: Model, typed: Step): boolean {
  if (model.isPaused && !suitsPause(typed)) return false;
  if (verbOf(typed) === FOLLOW)
    return model.job === undefined && (model.hasOwner || model.checkedPoints.size > 0);
  const { step: plain, moment } = splitMoment(typed);
  if (moment !== undefined && !(model.isActive && MOMENTS[moment]!.isPossible(model))) return false;
  return actionOf(plain)?.isPossible(model, plain) ?? false;
}

function actionOf(typed: Step): Action | undefined {
  return ACTIONS.find(({ verb }) => verb === verbOf(typed));
}

/** Throws for a step of a list that no week could carry out. */
export function checkLibvirtStep(given: Step): void {
  const { moment } = splitMoment(given);
  const action = actionOf(given);
  const isKnown = action !== undefined && (moment === undefined || action.moments?.includes(moment));
  if (!(isKnown || verbOf(given) === FOLLOW) || ![OWNER, ...HOSTS].includes(given.host))
    throw new Error(`"${lineOf(given)}" names no known host, action and moment`);
}
