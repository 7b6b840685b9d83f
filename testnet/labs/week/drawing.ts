/** Draws the steps of a week: ordinary days, a bad day, the way out of it, and a few more days. */

import type { Action } from "./action.ts";
import { BYSTANDER_ACTIONS } from "./actions/bystanders.ts";
import { CHECK_ACTIONS } from "./actions/checks.ts";
import { DAMAGE_ACTIONS } from "./actions/damage.ts";
import { drawFire } from "./actions/fires.ts";
import { HANGING_ACTIONS } from "./actions/hanging.ts";
import { MAINTENANCE_ACTIONS } from "./actions/maintenance.ts";
import { MISHAP_ACTIONS } from "./actions/mishaps.ts";
import { ACTIONS } from "./actions.ts";
import { Dice } from "./dice.ts";
import { HOSTS, type Model } from "./model.ts";
import type { Remedy } from "./remedies.ts";
import { BACKUP_DISK } from "./site.ts";
import { command, FOLLOW, OWNER, REMEDY, type Step, step } from "./steps.ts";
import { newestBackup } from "./way-out.ts";

/** `length` counts the ordinary steps. `without` names commands that are not drawn. */
export type Drawing = { seed: number; length: number; without: readonly string[] };

/** The week as it is after the last step. */
export type Present = {
  model: Model;
  /** The printed remedies that the next step can type. */
  offers(): readonly Remedy[];
  isPossible(step: Step): boolean;
};

const DRAWS_MAX = 50;
/** The share of the ordinary steps that come before the bad day. */
const BEFORE_SHARE = 0.75;
/** The seeds take turns, so that a few of them cover most kinds. */
const BAD_DAYS = ["none", "owner lost", "two down", "all lost", "one lost", "two lost"] as const;
/**
 * Stored files are damaged if the seed divided by 5 has one of these remainders. The other weeks check only at their end,
 * so that no earlier check has renewed a wrong checksum.
 */
const DAMAGED_WEEKS = [0, 4];
/** With one of these remainders, the week has bystanders, mishaps that stay, hanging disks, and scheduled checks. */
const CROWDED_WEEKS = [2, 3];
/** With this remainder, the week has much maintenance, and many labels and pauses. */
const SERVICE_WEEK = 1;

function isCrowded({ seed, without }: Drawing): boolean {
  return CROWDED_WEEKS.includes(seed % 5) && !without.includes("check") && !without.includes("rot");
}

/** Draws each step when the last one is done. */
export function* drawWeek(drawing: Drawing, present: Present): Generator<Step> {
  const { seed, length } = drawing;
  const { model } = present;
  const dice = new Dice(`${seed} bad day`);
  const before = Math.ceil(length * BEFORE_SHARE);
  const kind = BAD_DAYS[seed % BAD_DAYS.length]!;
  if (isCrowded(drawing)) yield* [step(OWNER, "install on a file"), step(OWNER, "schedule checks")];
  yield* ordinaryDays(drawing, present, [0, before]);
  if (kind !== "none") {
    yield* repairs(model);
    if (model.isInDoubt || model.tampered.size > 0) yield follow(model, dice);
    yield* badDay(kind, present, dice);
    yield* wayOut(model, dice);
  }
  yield* ordinaryDays(drawing, present, [before, length]);
  yield* repairs(model);
  yield follow(model, dice);
  // The schedule has to work wherever the bad day has left the VM.
  if (model.hasFrequentBackups) yield step(OWNER, "await a backup");
  if (model.backupSchedule.terms !== undefined) yield command(OWNER, `end backup ${model.vm.name}`);
  if (!drawing.without.includes("check")) {
    yield command(dice.pick(model.up), `check ${model.vm.name}`);
    for (const folder of model.backups.keys()) yield command(OWNER, `check --from ${folder}`);
  }
  if (model.bases === undefined) return;
  if (model.isRunning) yield command(OWNER, `stop ${model.vm.name}`);
  // `release` refuses while a lost owner could come back, and run the VM again.
  for (const host of model.lost) if (!model.revoked.has(host)) yield command(OWNER, `revoke ${host} --force`);
  yield command(OWNER, `release ${model.vm.name}`);
}

function* ordinaryDays(
  drawing: Drawing,
  { model, offers, isPossible }: Present,
  [from, to]: [number, number],
): Generator<Step> {
  const { seed, without } = drawing;
  const dice = new Dice(String(seed));
  // Each seed has its own favourites, so that some weeks repeat a few actions often.
  const tastes = new Map(ACTIONS.map((action) => [action, dice.pick([0.2, 1, 1, 3])]));
  const hasDamage =
    DAMAGED_WEEKS.includes(seed % 5) && !without.includes("check") && !without.includes("rot");
  const unwanted = [
    ...(hasDamage ? [] : DAMAGE_ACTIONS),
    ...(hasDamage || isCrowded(drawing) ? [] : CHECK_ACTIONS),
    ...(isCrowded(drawing) ? [] : [...BYSTANDER_ACTIONS, ...MISHAP_ACTIONS]),
    ...(isCrowded(drawing) && !without.includes("hang") ? [] : HANGING_ACTIONS),
  ];
  for (const action of unwanted) tastes.set(action, 0);
  if (seed % 5 === SERVICE_WEEK) for (const action of MAINTENANCE_ACTIONS) tastes.set(action, 4);
  const weightOf = (action: Action): number =>
    without.some((name) => action.verb === `sojourn ${name}`)
      ? 0
      : tastes.get(action)! * action.weight(model);
  for (let index = from; index < to; index++) {
    // Each step has its own dice, so that one more remedy on offer does not change all later steps.
    const own = new Dice(`${seed} ${index}`);
    const followsRemedy = own.chance(model.isRunning ? 0.15 : 0.3);
    const offer = followsRemedy && offers().length > 0 ? own.pick(offers()) : undefined;
    if (offer !== undefined) yield step(offer.host, `${REMEDY} ${offer.words[1]}`);
    for (let left = offer === undefined ? DRAWS_MAX : 0; left > 0; left--) {
      const next = own.weighted(ACTIONS, weightOf).draw(model, own);
      if (!isPossible(next)) continue;
      yield next;
      break;
    }
  }
}

/** Resumes a paused guest, makes room on full disks, and turns hosts on. */
function* repairs(model: Model): Generator<Step> {
  if (model.vm.isPaused) yield command(OWNER, `start ${model.vm.name}`);
  for (const disk of [...model.full])
    yield disk === BACKUP_DISK ? step(OWNER, `free ${disk}`) : step(disk, "free disk");
  const { owner } = model.vm;
  for (const host of model.away.toSorted((a, b) => Number(b === owner) - Number(a === owner)))
    yield step(host, "boot");
}

function* badDay(
  kind: (typeof BAD_DAYS)[number],
  { model, isPossible }: Present,
  dice: Dice,
): Generator<Step> {
  // A VM without any copy has no way out to look for.
  if (newestBackup(model) === undefined)
    yield command(OWNER, `backup ${model.vm.name} --to ${BACKUP_DISK}/nightly`);
  const one = dice.pick(HOSTS);
  const other = dice.pick(HOSTS.filter((host) => host !== one));
  const isOneLost = kind === "owner lost" || kind === "one lost";
  const fire = isOneLost && model.isWhole && dice.chance(0.6) ? drawFire(model, dice) : undefined;
  if (fire !== undefined && isPossible(fire)) return yield fire;
  if (kind === "owner lost") yield step(OWNER, "lose everything");
  if (kind === "one lost") yield step(one, "lose everything");
  if (kind === "two down") yield step(one, `lose power with ${other}`);
  if (kind === "two lost") yield step(one, `lose everything with ${other}`);
  if (kind === "all lost") yield step(one, "rebuild the cluster");
}

/** The operator revokes lost hosts before or after he has the VM back, or never. He needs at least two hosts. */
function* wayOut(model: Model, dice: Dice): Generator<Step> {
  for (const host of dice.chance(0.3) ? [...model.lost] : [])
    yield command(dice.pick(model.up), `revoke ${host} --force`);
  yield follow(model, dice);
  yield* repairs(model);
  for (const host of [...model.lost])
    if (model.up.length < 2 || dice.chance(0.25)) yield step(host, "replace the machine");
}

function follow(model: Model, dice: Dice): Step {
  return step(dice.pick(model.up), `${FOLLOW} remedies`);
}
