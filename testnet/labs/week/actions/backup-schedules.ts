/** The operator sets, changes and ends the schedule of backups. Its runs come in the middle of other steps. */

import { parseDuration } from "../../../../node/system/durations.ts";
import type { Action } from "../action.ts";
import { eventually, Fault } from "../fault.ts";
import { includes } from "../history.ts";
import { expectThinned, readScheduled } from "../history-checks.ts";
import { KEEP_RULES, withRule } from "../kept-states.ts";
import { isFast, type Model } from "../model.ts";
import type { Operator } from "../operator.ts";
import { SCHEDULED } from "../site.ts";
import { command, OWNER, optionOf, step } from "../steps.ts";

/** A host looks at a VM that has arrived within 15 s, and repeats a failed run after 10 s. */
const RUN_WITHIN_MS = 45_000;

/** Whether nothing excuses a run that fails. */
function canRun({ hasOwner, full, spoilt }: Model): boolean {
  return hasOwner && full.size === 0 && spoilt === undefined;
}

const schedule: Action = {
  verb: "sojourn backup --every",
  weight: ({ backupSchedule }) => (backupSchedule.terms === undefined ? 7 : 2),
  draw({ vm, backupSchedule: { terms } }, dice) {
    const every = `--every ${dice.pick(["10s", "10s", "1h"])}`;
    const keep = `--keep ${dice.pick(KEEP_RULES)}`;
    const options = terms ? `${every} ${dice.pick([keep, ""])}` : `--to ${SCHEDULED} ${every} ${keep}`;
    return command(OWNER, `backup ${vm.name} ${options}`);
  },
  isPossible: (model, step) =>
    canRun(model) &&
    step.host === model.vm.owner &&
    (step.words.includes("--to")
      ? optionOf(step, "--to") === SCHEDULED && step.words.includes("--keep")
      : model.backupSchedule.terms !== undefined),
  async run(operator, step) {
    const { model } = operator;
    const { backupSchedule: own } = model;
    const [before, keep, sinceMs] = [own.terms, optionOf(step, "--keep"), Date.now()];
    if (!(await operator.succeeds(step, { mustWork: true }))) return;
    const everySeconds = parseDuration(optionOf(step, "--every")!)! / 1000;
    own.terms = { everySeconds, keep: keep ?? before!.keep };
    own.kept = withRule(own.kept, keep);
    own.endedAtMs = Infinity;
    // A restored data folder would have another schedule.
    model.savedFolders.clear();
    if (before === undefined || isFast(own.terms)) await untilRun(operator, sinceMs);
    else await allowFolder(operator);
  },
};

/** The operator allows the folder on each host that lacks it, such as a new machine. */
async function allowFolder(operator: Operator): Promise<void> {
  const { model, site } = operator;
  for (const host of model.up)
    if (!(await site.call(host, "allowed-folders", {})).includes(site.path(SCHEDULED)))
      await operator.type(command(host, `allow --folder ${SCHEDULED}`), { mustWork: true });
}

/** Waits for a good run that has begun at `sinceMs` or later. Each host then lists the folder's states. */
async function untilRun(operator: Operator, sinceMs: number): Promise<void> {
  const { model, site, domain } = operator;
  const { backupSchedule: own, history, vm } = model;
  const { everySeconds, keep } = own.terms!;
  const before = history.present;
  await allowFolder(operator);
  await eventually(async () => {
    const { backupSchedule, backup } = await operator.show(vm.owner);
    const beganMs = Date.parse(backupSchedule?.nextAt ?? "") - everySeconds * 1000;
    if (beganMs >= sinceMs && backup?.last !== undefined && backup.failure === undefined) return;
    const says = JSON.stringify({ backupSchedule, backup });
    throw new Fault("not-done", `the schedule makes no backup; ${vm.owner} says ${says}`);
  }, RUN_WITHIN_MS);
  const newest = (await readScheduled(operator)).states.at(-1);
  const isNew = newest !== undefined && includes(newest.state, before);
  operator.expect(isNew, "old-result", `after a good run, ${SCHEDULED} lacks write ${before.number}`);
  // The next run may be at work already.
  await eventually(async () => {
    own.kept = expectThinned(operator, SCHEDULED, { ...(await readScheduled(operator)), rules: [keep] });
    const truth = own.kept.states.map(({ at }) => at).join(", ");
    for (const host of model.up) {
      const listings = await site.call(host, "backups", { domain });
      const says = listings
        .filter(({ folder }) => folder === site.path(SCHEDULED))
        .map(({ states }) => states.map(({ takenAt }) => takenAt).join(", "));
      const message = `${SCHEDULED} has the states of ${truth}, and ${host} lists [${says.join("] and [")}]`;
      operator.expect(says.length === 1 && says[0] === truth, "backup-untold", message);
    }
  });
}

const awaitRun: Action = {
  verb: "await",
  weight: (model) => (model.hasFrequentBackups ? 4 : 0),
  draw: () => step(OWNER, "await a backup"),
  isPossible: (model) => model.hasFrequentBackups && canRun(model),
  run: (operator) => untilRun(operator, Date.now()),
};

const end: Action = {
  verb: "sojourn end backup",
  weight: ({ backupSchedule }) => (backupSchedule.terms === undefined ? 0 : 2),
  draw: ({ vm }) => command(OWNER, `end backup ${vm.name}`),
  isPossible: (model, { host }) => model.isWellOwner(host) && model.backupSchedule.terms !== undefined,
  async run(operator, step) {
    const { model } = operator;
    if (!(await operator.succeeds(step, { mustWork: true }))) return;
    Object.assign(model.backupSchedule, { terms: undefined, endedAtMs: Date.now() });
    model.savedFolders.clear();
  },
};

export const BACKUP_SCHEDULE_ACTIONS: readonly Action[] = [schedule, awaitRun, end];
