/** The step `follow remedies`: lets the follower work on a week's site, and checks where it has got. */

import type { Output } from "../../harness/terminal.ts";
import { filesOn, receivers, statesOn } from "./copies.ts";
import { eventually, Fault } from "./fault.ts";
import { type Desk, followRemedies, isReading } from "./follower.ts";
import type { Model } from "./model.ts";
import type { Operator } from "./operator.ts";
import { BACKUP_DISK } from "./site.ts";
import { command, type Step } from "./steps.ts";

/** Carries out a command with its action, which checks the result and updates the model. */
type Act = (step: Step) => Promise<Output>;

/** `first` is the host at which the operator looks first. `follow` types his commands, `act` those of the check. */
export type WayOut = { first: string; follow: Act; act: Act };

/** No command makes room on a disk. And the model does not know what an adoption of a changed replica should give. */
export function canFollow(model: Model): boolean {
  return model.full.size === 0 && (model.hasOwner || model.tampered.size === 0);
}

/** Returns false if no copy of the VM is within reach. */
export async function findWayOut(operator: Operator, { first, follow, act }: WayOut): Promise<boolean> {
  const { model, site } = operator;
  if (!(await hasCopy(operator))) return false;
  const desk: Desk = {
    get name() {
      return model.vm.name;
    },
    hosts: model.up.toSorted((a, b) => Number(b === first) - Number(a === first)),
    backupFolder: newestBackup(model) ?? `${BACKUP_DISK}/nightly`,
    type: (step) => (isReading(step) ? operator.type(step) : follow(step)),
    runsOn: () => (model.isRunning && !model.lacksQuorum ? site.hostsWithGuest()[0] : undefined),
    isReplicated: () => isReplicated(operator),
  };
  // A replica with a long interval may refuse its next recovery point only in the check, and name the remedy then.
  // Another remedy may move the VM first, and its new host learns of the refusal only in the next check.
  for (let left = 3; left > 0; left--) {
    await followRemedies(desk);
    if (await doWritesArrive(operator, act)) return true;
  }
  throw new Fault("dead-end", "a replica still refuses recovery points after its remedy");
}

/** Returns the folder on the backup disk with the latest state; undefined if there is none. */
export function newestBackup({ backups }: Model): string | undefined {
  return [...backups]
    .filter(([folder]) => folder.startsWith(BACKUP_DISK))
    .toSorted(([, a], [, b]) => b.at.localeCompare(a.at))[0]?.[0];
}

/** A backup counts only if no host is coming back: an operator would wait for that one. */
async function hasCopy(operator: Operator): Promise<boolean> {
  const { model } = operator;
  if (model.hasOwner) return true;
  for (const host of model.up) if ((await statesOn(operator, host)).length > 0) return true;
  return model.away.length === 0 && newestBackup(model) !== undefined;
}

/** Each replica on a host that is up has to work. One with the operator's own low bandwidth may take its time. */
async function isReplicated(operator: Operator): Promise<boolean> {
  const { vm, others } = operator.model;
  const { protection = [] } = await operator.show(vm.owner);
  const replicas = protection.filter(({ hostName }) => others.includes(hostName));
  return (
    replicas.length > 0 &&
    replicas.every(
      ({ hostName, point, isFailing }) =>
        !isFailing && (point !== undefined || vm.schedules.get(hostName)?.isThrottled),
    )
  );
}

/** Does not take the owner's word: a new write has to reach the files of each replica. `stop` sends it at once. */
async function doWritesArrive(operator: Operator, act: Act): Promise<boolean> {
  const { model, guest } = operator;
  const { history, vm } = model;
  const hosts = receivers(operator);
  if (hosts.length === 0) return true;
  await guest.write();
  await act(command(vm.owner, `stop ${vm.name}`));
  const { protection = [] } = await operator.show(vm.owner);
  if (protection.some(({ hostName, isLast }) => hosts.includes(hostName) && !isLast)) return false;
  for (const host of hosts)
    await eventually(async () => {
      const files = await filesOn(operator, host);
      if (files === undefined) throw new Fault("dead-end", `${host} has no disks of ${vm.name}`);
      history.expect(`the replica on ${host}`, files, [history.present]);
    });
  for (const host of hosts) model.tampered.delete(host);
  await act(command(vm.owner, `start ${vm.name}`));
  return true;
}
