/** The operator checks the stored copies and the backups. Without damage, no check may find any. */

import type { CheckReport, CopyCheck } from "../../../../node/contract/api.ts";
import { pause } from "../../../harness/waiting.ts";
import { type Action, isUsuallyPossible, NEVER_DRAWN } from "../action.ts";
import type { Model } from "../model.ts";
import type { Operator } from "../operator.ts";
import { checkNoAlarm } from "../report-checks.ts";
import { CHECK_EVERY_MS } from "../site.ts";
import { command, OWNER, optionOf, step } from "../steps.ts";

/** Whether nothing keeps a check from reading and mending every copy. */
export function isCheckable(model: Model): boolean {
  const { isWhole, full, tampered, formerIds, wasFolderRestored, wasThrottled } = model;
  const isSound = tampered.size === 0 && model.spoilt === undefined;
  return isWhole && isSound && full.size + formerIds.size === 0 && !wasFolderRestored && !wasThrottled;
}

/** Types `sojourn check` for the VM. */
export async function checkCopies(operator: Operator, host: string): Promise<CheckReport> {
  const typed = command(host, `check ${operator.model.vm.name} --json`);
  const { code, stdout } = await operator.type(typed, { mustWork: true, codes: [0, 1] });
  operator.expect(stdout.includes('"copies"'), "refused", `check on ${host} prints no report`);
  const report = JSON.parse(stdout) as CheckReport;
  operator.expect(report.ok === (code === 0), "false-status", `check exits with ${code}: ${stdout}`);
  return report;
}

/** Begins a check. Resolves to undefined as soon as it says that it waits for a recovery point. */
function checkUnlessWaiting({ site, model }: Operator, host: string): Promise<CheckReport | undefined> {
  return new Promise((resolve, reject) => {
    site
      .call(
        host,
        "check",
        { domain: model.vm.name },
        (progress) => progress.waitsForPoint && resolve(undefined),
      )
      .then(resolve, reject);
  });
}

export function hasFindings({ findings }: CopyCheck): boolean {
  return findings.length > 0;
}

const check: Action = {
  verb: "sojourn check",
  weight: ({ spoilt, vm }) => (spoilt?.isKnown && vm.state === "shutoff" ? 25 : 5),
  draw({ backups, up, vm, spoilt }, dice) {
    if (spoilt?.isKnown && vm.state === "shutoff") return command(OWNER, `check ${vm.name} --put-back`);
    const isFolder = backups.size > 0 && dice.chance(0.3);
    return command(dice.pick(up), `check ${isFolder ? `--from ${dice.pick([...backups.keys()])}` : vm.name}`);
  },
  isPossible(model, step) {
    const folder = optionOf(step, "--from");
    if (!isUsuallyPossible(model, step)) return false;
    if (step.words.includes("--put-back"))
      return model.isWellOwner(step.host) && model.vm.state === "shutoff";
    return folder === undefined ? step.words.length === 3 : model.backups.has(folder);
  },
  async run(operator, step) {
    if (step.words.includes("--put-back")) return void (await operator.type(step));
    if (step.words.includes("--from")) {
      const { code, text } = await operator.type(step);
      const isSpoilt = operator.model.spoilt?.isSoundIn.get(optionOf(step, "--from")!) === false;
      return operator.expect(code === 0 || isSpoilt, "false-alarm", text);
    }
    // A throttled point takes longer than the week.
    const checking = operator.model.wasThrottled ? checkUnlessWaiting : checkCopies;
    const report = await operator.guest.writeDuring(checking(operator, step.host));
    if (report === undefined) return;
    const { ok, copies } = report;
    checkNoAlarm(operator, `check on ${step.host}`, copies);
    operator.expect(
      ok || !isCheckable(operator.model),
      "refused",
      `the check is incomplete: ${JSON.stringify(copies)}`,
    );
  },
};

const schedule: Action = {
  verb: "schedule",
  ...NEVER_DRAWN,
  isPossible: (model) =>
    model.isWhole && !model.vm.hasFailover && model.full.size + model.savedFolders.size === 0,
  async run({ model, site }) {
    await site.scheduleChecks();
    model.hasScheduledChecks = true;
  },
};

/** Nobody types a command until each copy is due. A host notices a copy, and that it is due, within a quarter interval each. */
const idle: Action = {
  verb: "idle",
  weight: ({ hasScheduledChecks, spoilt }) => (hasScheduledChecks && spoilt?.isKnown === false ? 10 : 0),
  draw: () => step(OWNER, "idle until the next checks"),
  isPossible: (model) => model.hasScheduledChecks,
  run: () => pause(1.6 * CHECK_EVERY_MS),
};

export const CHECK_ACTIONS: readonly Action[] = [check];
export const SCHEDULED_CHECK_ACTIONS: readonly Action[] = [schedule, idle];
