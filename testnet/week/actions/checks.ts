/** The operator checks the stored copies and the backups. Without damage, no check may find any. */

import type { CheckReport, CopyCheck } from "../../../node/contract/api.ts";
import { type Action, isUsuallyPossible } from "../action.ts";
import type { Model } from "../model.ts";
import type { Operator } from "../operator.ts";
import { checkNoAlarm } from "../report-checks.ts";
import { command, optionOf } from "../steps.ts";

/** Whether nothing keeps a check from reading and mending every copy. */
export function isCheckable(model: Model): boolean {
  const { isWhole, full, tampered, formerIds, wasFolderRestored, wasThrottled } = model;
  return isWhole && full.size + tampered.size + formerIds.size === 0 && !wasFolderRestored && !wasThrottled;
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
  weight: () => 5,
  draw({ backups, up, vm }, dice) {
    const isFolder = backups.size > 0 && dice.chance(0.3);
    return command(dice.pick(up), `check ${isFolder ? `--from ${dice.pick([...backups.keys()])}` : vm.name}`);
  },
  isPossible(model, step) {
    const folder = optionOf(step, "--from");
    return (
      isUsuallyPossible(model, step) &&
      (folder === undefined ? step.words.length === 3 : model.backups.has(folder))
    );
  },
  async run(operator, step) {
    if (step.words.includes("--from")) {
      const { code, text } = await operator.type(step);
      return operator.expect(code === 0, "false-alarm", text);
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

export const CHECK_ACTIONS: readonly Action[] = [check];
