/**
 * A host is lost for good in the middle of a transfer, and the operator follows the remedies until the VM runs:
 *
 *   owner: burn in a migration to beta at source-postcopy
 *   beta: burn in a point to beta at destination-point-arriving
 *
 * The model has no states for a migration that has lost one end, so one step has all of that.
 */

import { readFileSync } from "node:fs";
import { FAULT_POINTS, type FaultPoint } from "../../../../node/errors/fault-points.ts";
import { until } from "../../../harness/waiting.ts";
import type { Action } from "../action.ts";
import { adoptSettings, filesOn, receivers, statesOn, untilPoint } from "../copies.ts";
import type { Dice } from "../dice.ts";
import { eventually } from "../fault.ts";
import { followUntilRunning } from "../follower.ts";
import { includes, type State } from "../history.ts";
import { isFast, type Model } from "../model.ts";
import type { Operator } from "../operator.ts";
import { untilMembersAgree } from "../report-checks.ts";
import { BACKUP_DISK } from "../site.ts";
import { stallAt } from "../stalls.ts";
import { command, OWNER, optionOf, type Step, step } from "../steps.ts";
import { newestBackup } from "../way-out.ts";
import { isCheckable } from "./checks.ts";

const OF_TRANSFERS = (Object.keys(FAULT_POINTS) as FaultPoint[]).filter((point) =>
  /^(source|destination)-(?!point-(frozen|exporting))/.test(point),
);
const MOMENTS: Readonly<Record<string, readonly FaultPoint[]>> = {
  migration: OF_TRANSFERS.filter((point) => !point.includes("-point-")),
  point: OF_TRANSFERS.filter((point) => point.includes("-point-")),
};
/** The disks still take writes here. Those are left for post-copy. */
const LAST_WRITES_AT: FaultPoint = "source-freezing";
const MOMENT_WITHIN_MS = 45_000;

/** The lost host is the VM's, or the one that receives. */
export function drawFire({ vm, others }: Model, dice: Dice): Step {
  const replicas = others.filter((host) => vm.schedules.has(host));
  const to = dice.pick(replicas.length > 0 && dice.chance(0.8) ? replicas : others);
  const schedule = vm.schedules.get(to);
  const work = schedule !== undefined && isFast(schedule) && dice.chance(0.4) ? "point" : "migration";
  const victim = replicas.length > 0 && dice.chance(0.6) ? OWNER : to;
  return step(victim, `burn in a ${work} to ${to} at ${dice.pick(MOMENTS[work]!)}`);
}

const burn: Action = {
  verb: "burn",
  // The rest of such a week lacks a host.
  weight: (model) => (model.isRunning && isCheckable(model) ? 0.7 : 0),
  draw: drawFire,
  isPossible(model, given) {
    const { owner, schedules } = model.vm;
    const [work = "", to = ""] = [given.words[3], optionOf(given, "to")];
    const schedule = schedules.get(to);
    return (
      isCheckable(model) &&
      model.isRunning &&
      !model.placement.hasRule &&
      model.others.includes(to) &&
      (given.host === to || (given.host === owner && schedules.size > 0)) &&
      MOMENTS[work]?.includes(optionOf(given, "at") as FaultPoint) === true &&
      (work === "migration" || (schedule !== undefined && isFast(schedule)))
    );
  },
  async run(operator, given) {
    const { model, guest } = operator;
    const { history, vm } = model;
    const [victim, source] = [given.host, vm.owner];
    const held: State[][] = [];
    for (const host of receivers(operator)) {
      await untilPoint(operator, host, 0);
      if (host !== victim) held.push(await statesOn(operator, host));
    }
    await guest.writeUntilGone(burnAtMoment(operator, given));
    const sinceMs = Date.now();
    model.erased(victim);
    await untilMembersAgree(operator);

    const owner = await findWayOut(operator);
    const { id } = await operator.site.call(owner, "show", { domain: vm.name });
    operator.expect(id === vm.id, "old-result", "the remedies have led to a backup, and a host had a copy");
    const files = (await filesOn(operator, owner)) ?? new Map();
    guest.settle(files);
    const state = history.expect(`the VM on ${owner}`, files, [
      (victim === source && history.find(files)) || history.present,
    ]);
    for (const states of held) {
      const isNewer = states.length > 0 && states.every((each) => !includes(state, each));
      const message = `the VM goes on after write ${state.number}, and a host had write ${states[0]?.number}`;
      operator.expect(!isNewer, "old-result", message);
    }
    if (owner !== source) model.movedTo(owner);
    model.leftOn.delete(victim);
    history.continueFrom(state, sinceMs);
    await adoptSettings(operator);
    operator.remedies = [];
  },
};

/** A migration that does not pass the fault point is over when the host burns. */
async function burnAtMoment(operator: Operator, given: Step): Promise<void> {
  const { model, site } = operator;
  const { owner, name } = model.vm;
  const [to, point] = [optionOf(given, "to")!, optionOf(given, "at") as FaultPoint];
  const isMigration = given.words[3] === "migration";
  const lastWrites =
    isMigration && point !== LAST_WRITES_AT ? await stallAt(site, owner, LAST_WRITES_AT) : undefined;
  const stall = await stallAt(site, point.startsWith("source-") ? owner : to, point);
  const hasBegun = isMigration && (await operator.succeeds(command(owner, `migrate ${name} ${to} --detach`)));
  const isOver = async (): Promise<boolean> =>
    isMigration && !(hasBegun && (await operator.show(owner)).migration !== undefined);
  const untilReached = (isReached: () => boolean): Promise<unknown> =>
    until(`the moment ${point}`, async () => isReached() || stall.isReached() || (await isOver()), {
      timeoutMs: MOMENT_WITHIN_MS,
    });
  if (lastWrites !== undefined) {
    await untilReached(lastWrites.isReached);
    const { number } = model.history.present;
    // The answer to an earlier write may be on its way. A guest on QEMU does not write now.
    await untilReached(() => model.bases !== undefined || model.history.present.number > number + 1);
    await lastWrites.release();
  }
  await untilReached(stall.isReached);
  operator.note(`${given.host} burns ${stall.isReached() ? "at" : "without reaching"} ${point}`);
  await site.erase(given.host);
  await stall.release();
}

/** Returns the host that runs the VM with all its blocks. */
async function findWayOut(operator: Operator): Promise<string> {
  const { model, site } = operator;
  const { name } = model.vm;
  const runsOn = async (): Promise<string | undefined> => {
    const onlyGuest = async (): Promise<string[]> => {
      const found = site.hostsWithGuest();
      operator.expect(found.length < 2, "runs-twice", `the guest runs on ${found.join(" and ")}`);
      return found;
    };
    // A half-received guest has never run. It ends when its host hears of the new owner.
    const isEnding = site.hostsWithGuest().some((host) => isHalfReceived(site.host(host).logPath));
    const hosts = await (isEnding ? eventually(onlyGuest) : onlyGuest());
    if (hosts[0] === undefined) return undefined;
    const { hostName, state, migration } = await site.call(hosts[0], "show", { domain: name });
    const { wants } = await site.call(hosts[0], "status", {});
    const isWhole = migration === undefined && !wants.some(({ code }) => code === "SOURCE_SILENT");
    return hostName === hosts[0] && state === "running" && isWhole ? hostName : undefined;
  };
  await followUntilRunning({
    name,
    hosts: model.up,
    backupFolder: newestBackup(model) ?? `${BACKUP_DISK}/nightly`,
    async type(typed) {
      const output = await operator.type(typed);
      if (output.code === 0 && typed.words[1] === "revoke") model.wasRevoked(typed.words[2]!);
      return output;
    },
    runsOn,
  });
  return (await runsOn())!;
}

/** Whether the host's last migration was an incoming one that has not come as far as `prepared`, or was aborted. */
function isHalfReceived(logPath: string): boolean {
  const lines = readFileSync(logPath, "utf8").split("\n");
  const last = lines.findLast((line) => line.includes('"phase changed"'));
  const { from, to } = JSON.parse(last ?? "{}") as { from?: string; to?: string };
  // Only a source logs the phase that it has left.
  return from === undefined && ["receiving", "loading", "aborted"].includes(to ?? "");
}

export const FIRE_ACTIONS: readonly Action[] = [burn];
