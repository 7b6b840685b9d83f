/** The operator drains, reboots and restores hosts, and disks fill. */

import type { Action } from "../action.ts";
import { adoptSettings, statesOn } from "../copies.ts";
import { HOST_LEFT_BYTES } from "../data-checks.ts";
import { eventually, Fault } from "../fault.ts";
import { includes } from "../history.ts";
import { HOSTS } from "../model.ts";
import type { Operator } from "../operator.ts";
import { untilMembersAgree } from "../report-checks.ts";
import { BACKUP_DISK } from "../site.ts";
import { command, OWNER, optionOf, type Step, step } from "../steps.ts";

/** systemd sets this for the `drain` of a shutdown. */
const AT_SHUTDOWN = { SERVICE_RESULT: "success" };
const SHUTDOWN_WITHIN_MS = 60_000;

/** Types `drain`, and follows the VM. It must move if it has a well host to go to, or if the plan says so. */
async function drainHost(operator: Operator, step: Step, env: Record<string, string> = {}): Promise<void> {
  const { model } = operator;
  const { vm } = model;
  const { host } = step;
  model.drained.add(host);
  if (!model.isRunning || host !== vm.owner) return void (await operator.type(step, { mustWork: true, env }));
  const takesOver = (await operator.show(host)).restart?.takesOver;
  const goals = step.words.includes("--nearest") ? model.destinations : [optionOf(step, "--to") ?? takesOver];
  const canTake = (goal = host): boolean =>
    goal !== host && model.isWell(goal) && model.placement.allows(goal);
  const isMoveAskedFor = step.words.includes("--nearest") || step.words.includes("--to");
  const isPlanned =
    isMoveAskedFor && (await operator.succeeds({ host, words: [...step.words, "--dry-run"] }));
  // The drain outdates the plan's advice.
  if (isMoveAskedFor) operator.remedies = [];
  const mustMove = isPlanned || (model.isWell(host) && goals.some(canTake));
  const { code, text } = await operator.type(step, { mustWork: mustMove, env });
  const { hostName, state } = await operator.show(host);
  operator.expect(
    hostName !== host || !mustMove,
    "not-done",
    `${goals.join(" or ")} could take the VM, and drain says: ${text}`,
  );
  if (hostName !== host) {
    model.placement.checkMove(hostName);
    if (model.isWell(host)) await model.placement.checkHome(host, hostName, () => operator.show(hostName));
    return model.movedTo(hostName);
  }
  if (code !== 0 && (state === "running" || state === "suspended")) return;
  vm.state = "shutoff";
  vm.isPaused = false;
  vm.isDrained = true;
}

/** Types `undrain`, which starts what `drain` has shut down. With `--back` it fetches what `drain` has moved. */
async function undrainHost(operator: Operator, step: Step): Promise<void> {
  const { model } = operator;
  const { vm } = model;
  const fetches = step.words.includes("--back");
  const home = fetches && model.hasOwner ? (await operator.show(vm.owner)).home : undefined;
  // A VM cannot return from a host that is down, or against a rule.
  const isExcused = async (): Promise<boolean> =>
    fetches && !(model.hasOwner && model.placement.allows(step.host));
  const { code } = await operator.type(step, {
    mustWork: model.isWell(step.host) && !(fetches && model.full.has(vm.owner)),
    isExcused,
  });
  if (code !== 0) return;
  model.drained.delete(step.host);
  if (home?.host === operator.site.idOf(step.host)) {
    if (vm.state === "crashed" ? home.wasRunning : vm.isDrained || home.wasDrained) vm.state = "running";
    return model.movedTo(step.host);
  }
  if (step.host !== vm.owner) return;
  if (vm.isDrained || (vm.state === "crashed" && step.words.includes("--crashed"))) vm.state = "running";
  vm.isDrained = false;
}

const drain: Action = {
  verb: "sojourn drain",
  weight: (model) => (model.isRunning ? 3 : 0),
  draw: (model, dice) =>
    command(OWNER, `drain ${dice.pick(["", "--nearest", `--to ${dice.pick(model.others)}`])}`),
  run: drainHost,
};

const undrain: Action = {
  verb: "sojourn undrain",
  weight: (model) => (model.vm.isDrained ? 25 : model.placement.home === undefined ? 0 : 12),
  draw: ({ vm, placement: { home } }, dice) =>
    home === undefined || (vm.isDrained && dice.chance(0.5))
      ? command(OWNER, "undrain")
      : command(home, "undrain --back"),
  run: undrainHost,
};

/** A reboot as systemd does it. */
export async function rebootHost(operator: Operator, host: string): Promise<void> {
  await drainHost(operator, command(host, "drain"), AT_SHUTDOWN);
  await operator.site.powerOff(host);
  await operator.site.powerOn(host);
  await undrainHost(operator, command(host, "undrain --crashed"));
}

const reboot: Action = {
  verb: "reboot",
  weight: (model) => (model.vm.hasFailover ? 4 : 1.5),
  draw: (_, dice) => step(dice.chance(0.6) ? OWNER : dice.pick(HOSTS), "reboot"),
  isPossible: (model) => model.isWhole,
  async run(operator, { host }) {
    await rebootHost(operator, host);
    await untilMembersAgree(operator);
  },
};

/** A UPS shuts all hosts down at once, and they boot again. The VM runs again if it ran before. */
const outage: Action = {
  verb: "shut",
  weight: (model) => (model.vm.hasFailover ? 2 : 0.5),
  draw: () => step(OWNER, "shut all hosts down"),
  isPossible: (model) => model.isWhole && model.full.size === 0,
  async run(operator) {
    const { model, site } = operator;
    const { vm } = model;
    const sinceMs = Date.now();
    await Promise.all(
      HOSTS.map(async (host) => {
        const { text } = await operator.type(command(host, "drain"), { env: AT_SHUTDOWN });
        operator.expect(
          Date.now() - sinceMs < SHUTDOWN_WITHIN_MS,
          "hangs",
          `drain on ${host} took over a minute: ${text}`,
        );
        const hasGuest = async (): Promise<void> =>
          operator.expect(
            !site.hostsWithGuest().includes(host),
            "not-done",
            `${host} goes off with a guest, after: ${text}`,
          );
        await eventually(hasGuest, 2000);
        await site.powerOff(host);
      }),
    );
    await Promise.all(
      HOSTS.map(async (host) => {
        await site.powerOn(host);
        await operator.type(command(host, "undrain --crashed"));
        model.drained.delete(host);
      }),
    );
    await untilMembersAgree(operator);
    if (vm.isDrained || vm.state === "crashed") vm.state = "running";
    vm.isDrained = false;
    if (vm.state !== "running") return;
    const owner = await eventually(async () => {
      const [found] = site.hostsWithGuest();
      if (found === undefined) throw new Fault("not-done", "all hosts are back, and the VM does not run");
      return found;
    });
    if (owner !== vm.owner) model.movedTo(owner);
  },
};

const saveFolder: Action = {
  verb: "save",
  weight: (model) => (model.savedFolders.size === 0 ? 3 : 0.5),
  draw: (_, dice) => step(dice.chance(0.7) ? OWNER : dice.pick(HOSTS), "save data folder"),
  isPossible: (model, { host }) =>
    model.isWhole && !model.vm.hasFailover && !model.tampered.has(host) && model.bystanders.size === 0,
  async run({ model, site }, { host }) {
    site.saveFolder(host);
    const state = model.history.present;
    const left = host === model.vm.owner ? state : model.leftOn.get(host);
    model.savedFolders.set(host, { vm: structuredClone(model.vm), state, left });
  },
};

const restoreFolder: Action = {
  verb: "restore",
  weight: (model) => (model.savedFolders.size > 0 ? 3 : 0),
  draw: (model, dice) => step(dice.pick([...model.savedFolders.keys()]), "restore data folder"),
  isPossible: (model, { host }) =>
    model.isWhole &&
    model.savedFolders.has(host) &&
    !model.vm.hasFailover &&
    model.full.size === 0 &&
    model.tampered.size === 0,
  async run(operator, { host }) {
    const { model, site } = operator;
    const { history } = model;
    const saved = model.savedFolders.get(host)!;
    const isOwner = host === model.vm.owner;
    await site.cutPower(host);
    site.restoreFolder(host);
    model.wasFolderRestored = true;
    model.listed.giveUp(host);
    model.giveUp(host);
    if (saved.left === undefined) model.leftOn.delete(host);
    else model.leftOn.set(host, saved.left);
    model.isInDoubt = isOwner && saved.vm.stay !== model.vm.stay;
    if (isOwner && !model.isInDoubt) {
      for (const other of model.others) {
        const [state, ...more] = await statesOn(operator, other);
        if (
          state !== undefined &&
          more.length === 0 &&
          !includes(saved.state, state) &&
          includes(history.present, state)
        )
          model.rescued.push({ host: other, state, why: `later than the restored data folder of ${host}` });
      }
      history.continueFrom(saved.state, Date.now());
      model.vm = structuredClone(saved.vm);
      if (model.vm.state === "running") model.vm.state = "crashed";
    }
    await site.powerOn(host);
    await untilMembersAgree(operator);
    if (isOwner && !model.isInDoubt) await eventually(() => adoptSettings(operator));
  },
};

const fill: Action = {
  verb: "fill",
  weight: (model) => (model.full.size === 0 ? 3 : 0),
  draw: (model, dice) =>
    model.backups.size > 0 && dice.chance(0.6)
      ? step(OWNER, `fill ${BACKUP_DISK} up to ${dice.pick([0, 64, 128, 256])} KiB`)
      : step(dice.pick(model.up), "fill disk"),
  isPossible: (model, step) =>
    !model.full.has(diskOf(step)) && !model.isInDoubt && (model.down.size === 0 || !model.vm.hasFailover),
  async run({ model, site }, step) {
    if (!site.canFill) return;
    const disk = diskOf(step);
    site.fill(disk, disk === BACKUP_DISK ? Number(optionOf(step, "to")) * 1024 : HOST_LEFT_BYTES);
    model.full.add(disk);
  },
};

const free: Action = {
  verb: "free",
  weight: (model) => (model.full.size > 0 ? 10 : 0),
  draw: ({ full }) =>
    full.has(BACKUP_DISK) ? step(OWNER, `free ${BACKUP_DISK}`) : step([...full][0]!, "free disk"),
  isPossible: (model, step) => model.full.has(diskOf(step)),
  async run({ model, site }, step) {
    site.makeRoom(diskOf(step));
    model.full.delete(diskOf(step));
  },
};

function diskOf({ host, words }: Step): string {
  return words[1] === BACKUP_DISK ? BACKUP_DISK : host;
}

export const HOST_ACTIONS: readonly Action[] = [
  drain,
  undrain,
  reboot,
  outage,
  saveFolder,
  restoreFolder,
  fill,
  free,
];
