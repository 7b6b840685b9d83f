/** The check of every step that looks at its cost: no host reads the whole disk without a reason. */

import { HOSTS, isFast, ROOT_DISK, type Vm } from "./model.ts";
import type { Operator } from "./operator.ts";
import { bytesIn, isWhole } from "./read-log.ts";
import { ReadReasons } from "./read-reasons.ts";
import type { Reports } from "./report-checks.ts";
import type { Step } from "./steps.ts";

export type ReadCounts = { bytes: number; checkedBytes: number; wholeDisks: number };

const RESTARTING = /^(reboot|shut |schedule )| with (reboot|update)$/;

export class ReadChecks {
  readonly counts: ReadCounts = { bytes: 0, checkedBytes: 0, wholeDisks: 0 };
  readonly #operator: Operator;
  readonly #reasons = new ReadReasons();
  /** The VM after the last check, and the numbers of commands and moves until then. */
  #last: { vm: Vm; commands: number; moves: number };
  /** The schedule's folder after the last check, and whether a run may have been at work then. */
  #scheduled = { listText: "", isFrequent: false };

  constructor(operator: Operator) {
    this.#operator = operator;
    this.#last = { vm: structuredClone(operator.model.vm), commands: 0, moves: 0 };
    operator.site.reads.take();
  }

  /** Call this after all other checks of the step, because they type commands, too. */
  check(step: Step, reports: Reports): void {
    const operator = this.#operator;
    const { model, site, commands } = operator;
    const { vm } = model;
    const last = this.#last;
    const arrivals = model.arrivals.slice(last.moves);
    const { protection = [] } = reports.get(vm.owner)?.detail ?? {};
    const before = this.#scheduled;
    const now = { listText: model.backupSchedule.kept.listText, isFrequent: model.hasFrequentBackups };
    this.#scheduled = now;
    const reasons = this.#reasons.after({
      steps: [{ ...step, hasFailed: false }].filter(isNoCommand).concat(commands.slice(last.commands)),
      owners: [last.vm.owner, ...arrivals],
      replicas: [...last.vm.schedules.keys(), ...vm.schedules.keys()],
      troubles: this.#troubles(step),
      pointsAtMs: new Map(
        protection.map(({ hostName, point }) => [hostName, point ? Date.parse(point.at) : 0]),
      ),
      hasScheduledRun: before.isFrequent || now.isFrequent || before.listText !== now.listText,
      endMs: Date.now(),
    });
    this.#last = { vm: structuredClone(vm), commands: commands.length, moves: model.arrivals.length };
    const reads = site.reads.take();
    this.counts.bytes += bytesIn(reads.filter(({ isCheck }) => !isCheck));
    this.counts.checkedBytes += bytesIn(reads.filter(({ isCheck }) => isCheck));
    for (const [host, { detail, points }] of reports) {
      const disk = detail.vbdFiles?.find(({ name }) => name === ROOT_DISK)?.path;
      const own = reads.filter(({ path, isCheck }) => path === disk && !isCheck);
      if (!isWhole(own)) continue;
      this.counts.wholeDisks++;
      const { kept = [] } = points.find(({ hostName }) => hostName === host) ?? {};
      const setsAside =
        arrivals.includes(host) &&
        kept.some((each) => each.setAsideUntil ?? each.ownEndUntil ?? each.laterStateUntil);
      const reason = reasons.get(host) ?? (setsAside ? "a copy of its older points" : undefined);
      const fact = `${host} has read the whole disk (${bytesIn(own)} bytes)`;
      operator.expect(reason !== undefined, "reads-all", `${fact}, and the manual has no reason for that`);
      operator.note(`${fact}: ${reason ?? "no reason"}`);
    }
  }

  #troubles({ host: typedOn, words }: Step): Map<string, string> {
    const { model } = this.#operator;
    const { vm, spoilt } = model;
    const troubles = new Map<string, string>();
    const hasMoved = vm.stay !== this.#last.vm.stay;
    if (RESTARTING.test(words.join(" ")))
      for (const [host, schedule] of vm.schedules) {
        const isStruck = words[0] !== "reboot" || [host, vm.owner].includes(typedOn);
        if (isStruck && (hasMoved || isFast(schedule) || vm.hasFailover))
          troubles.set(host, "a daemon's end within a point");
      }
    for (const [host, { isThrottled }] of vm.schedules)
      if (isThrottled) troubles.set(host, "a point that is never complete");
    for (const host of model.full) troubles.set(host, "a full disk, which cannot store what is known");
    for (const host of spoilt === undefined ? model.tampered : HOSTS)
      troubles.set(host, "another program's write");
    if (vm.state === "crashed" || this.#last.vm.state === "crashed" || !model.hasOwner || model.lacksQuorum)
      for (const host of HOSTS) troubles.set(host, "a guest's end that Sojourn has not caused");
    return troubles;
  }
}

/** The operator logs the commands. A night's step has more words than its command. */
function isNoCommand({ words }: Step): boolean {
  return words[0] !== "sojourn" || words[1] === "maintain";
}
