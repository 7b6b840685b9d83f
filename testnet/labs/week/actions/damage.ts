/**
 * A stored file is damaged in silence. The operator uses it, checks it, and follows the remedies. One step has all of
 * that, so that all other steps can count on sound files:
 *
 *   beta: rot point flip then backup
 *   owner: rot image zero in usb/nightly then restore
 *
 * If there is no file of that kind, the step takes another one.
 */

import { existsSync, rmSync, statSync } from "node:fs";
import { basename, dirname } from "node:path";
import type { CheckReport, StatusProblem } from "../../../../node/contract/api.ts";
import type { Action } from "../action.ts";
import { filesOn, readAllPoints, untilPoint } from "../copies.ts";
import { Dice } from "../dice.ts";
import { eventually, Fault } from "../fault.ts";
import type { Operator } from "../operator.ts";
import { remediesIn } from "../remedies.ts";
import { DAMAGE_CODES, damageWants, textOf } from "../report-checks.ts";
import { type Damage, damage, type FileKind, type StoredFile, storedFiles, WAYS, type Way } from "../rot.ts";
import { readImage } from "../saved-files.ts";
import { BACKUP_DISK } from "../site.ts";
import { command, lineOf, OWNER, optionOf, type Step, step, verbOf } from "../steps.ts";
import { BACKUP_ACTIONS } from "./backups.ts";
import { checkCopies, hasFindings, isCheckable } from "./checks.ts";
import { REPLICATION_ACTIONS } from "./replication.ts";
import { RESTORE_ACTIONS } from "./restore.ts";
import { VM_ACTIONS } from "./vm.ts";

const HOST_KINDS: readonly FileKind[] = ["image", "point", "sums", "layer", "set-aside", "replaced"];
const FOLDER_KINDS: readonly FileKind[] = ["image", "image", "sums", "layer", "list"];
const HOST_USES = ["check", "backup", "restore", "export", "migrate", "checked-migrate"];
/** Every byte of these files counts. Damage in the others may be harmless. */
const ALL_NEEDED: readonly FileKind[] = ["image", "layer", "set-aside", "replaced", "export"];
const REMEDY_ROUNDS_MAX = 5;

const rot: Action = {
  verb: "rot",
  weight: (model) => (isCheckable(model) && model.keepers.length + model.backups.size > 0 ? 10 : 0),
  draw({ keepers, backups, exports }, dice) {
    const way = dice.pick(WAYS);
    const place = dice.pick([OWNER, ...keepers, ...keepers, ...backups.keys(), ...exports.keys()]);
    if (exports.has(place)) return step(OWNER, `rot export ${way} in ${place}`);
    if (backups.has(place))
      return step(
        OWNER,
        `rot ${dice.pick(FOLDER_KINDS)} ${way} in ${place} then ${dice.pick(["check", "restore"])}`,
      );
    if (place === OWNER && dice.chance(0.5)) return step(OWNER, `rot live ${way === "cut" ? "flip" : way}`);
    return step(place, `rot ${dice.pick(HOST_KINDS)} ${way} then ${dice.pick(HOST_USES)}`);
  },
  isPossible(model, step) {
    // The step may move the VM to any host.
    if (model.placement.hasRule) return false;
    // A scheduled backup may copy or mend the damage at any moment.
    if (model.hasFrequentBackups) return false;
    const place = optionOf(step, "in");
    return (
      isCheckable(model) && (place === undefined || model.backups.has(place) || model.exports.has(place))
    );
  },
  async run(operator, step) {
    const { model } = operator;
    const place = optionOf(step, "in");
    const harm = await damageOne(operator, step);
    operator.note(harm?.says ?? "there is nothing to damage");
    if (harm === undefined) return;
    model.isRotting = true;
    if (place === undefined) await afterDamageOnHost(operator, step, harm);
    else if (model.exports.has(place)) await afterDamageOfExport(operator, place, harm);
    else await afterDamageOfBackup(operator, step, harm);
    model.isRotting = false;
    operator.remedies = [];
  },
};

async function damageOne(operator: Operator, step: Step): Promise<Damage | undefined> {
  const [kind, way] = [step.words[1], step.words[2] as Way];
  const dice = new Dice(`${lineOf(step)} ${operator.model.vm.stay}`);
  if (kind === "live") return damageLiveDisk(operator, { way, dice });
  // A daemon may delete files while they are listed.
  return eventually(async () => {
    const files = Map.groupBy(await candidates(operator, step), (file): string | undefined => file.kind);
    if (files.size === 0) return undefined;
    return damage(dice.pick(files.get(kind) ?? dice.pick([...files.values()])), { way, dice });
  });
}

async function candidates(operator: Operator, step: Step): Promise<StoredFile[]> {
  const { site, model, domain } = operator;
  const place = optionOf(step, "in");
  if (place !== undefined && model.exports.has(place)) return [{ path: site.path(place), kind: "export" }];
  // A folder that was kept with `cp -al` would share the damage. No backup mends one that was kept aside.
  if (place !== undefined)
    return storedFiles(site.path(place)).filter(
      ({ path }) => statSync(path).nlink === 1 && !path.includes("/before-adoption-"),
    );
  const isOwner = step.host === model.vm.owner;
  const disks = isOwner ? [] : ((await operator.show(step.host)).vbdFiles ?? []).map(({ path }) => path);
  const idOf = (path: string): string => `${statSync(path).dev} ${statSync(path).ino}`;
  const bases = [...(model.bases?.keys() ?? [])].map(idOf);
  return storedFiles(site.path(step.host, "vbds")).filter(({ path, kind }) => {
    if (kind === "image") return disks.includes(path);
    // The operator's own files are not Sojourn's to mend. And a running guest would copy the damage into its overlay.
    if (kind === "layer" && (bases.includes(idOf(path)) || (isOwner && model.isRunning))) return false;
    return path.includes(domain);
  });
}

/** Damages a block of a running VM's raw disk that every replica has too. Nothing could find damage in a newer one. */
async function damageLiveDisk(
  operator: Operator,
  how: { way: Way; dice: Dice },
): Promise<Damage | undefined> {
  const { vm, isRunning } = operator.model;
  const disk = (await operator.show(vm.owner)).vbdFiles?.find(({ path }) => path.endsWith(".raw"));
  if (disk === undefined || !isRunning || vm.schedules.size === 0) return undefined;
  const replicas = await Promise.all([...vm.schedules.keys()].map((host) => filesOn(operator, host)));
  const live = readImage(disk.path);
  const isMeant = (block: number): boolean =>
    replicas.every((files) => files?.get(disk.name)?.[block] === live[block]);
  return damage({ path: disk.path, kind: "image" }, { ...how, isMeant });
}

/** Types a command with its own action, which checks the result's data and updates the model. */
function act(operator: Operator, typed: Step): Promise<void> {
  const actions = [...VM_ACTIONS, ...REPLICATION_ACTIONS, ...BACKUP_ACTIONS, ...RESTORE_ACTIONS];
  return actions.find(({ verb }) => verb === verbOf(typed))!.run(operator, typed);
}

/** The command may refuse because of the damage. If it exits with 0, its data has to be right. */
async function use(operator: Operator, typed: Step): Promise<void> {
  operator.model.mayMeetDamage = true;
  await act(operator, typed);
  operator.model.mayMeetDamage = false;
  // A first backup that was refused leaves an incomplete folder.
  const folder = optionOf(typed, "--to");
  if (folder !== undefined && !operator.model.backups.has(folder))
    rmSync(operator.site.path(folder), { recursive: true, force: true });
}

function expectFound(operator: Operator, harm: Damage, isFound: boolean): void {
  const isHarmless = !ALL_NEEDED.includes(harm.kind) || !harm.isThere();
  operator.expect(isFound || isHarmless, "damage-missed", `the check exits with 0 after a ${harm.says}`);
}

async function afterDamageOfExport(operator: Operator, file: string, harm: Damage): Promise<void> {
  const { model } = operator;
  expectFound(
    operator,
    harm,
    !(await operator.succeeds(command(model.others[0]!, `import ${file} --check`))),
  );
  rmSync(harm.path);
  model.exports.delete(file);
}

async function afterDamageOfBackup(operator: Operator, step: Step, harm: Damage): Promise<void> {
  const { name, owner } = operator.model.vm;
  const folder = optionOf(step, "in")!;
  const check = command(owner, `check --from ${folder}`);
  const restore = command(owner, `restore ${name} --from ${folder} --as second`);
  const hasHistory = operator.model.backups.get(folder)!.kept !== undefined;
  if (optionOf(step, "then") === "restore") {
    await use(operator, restore);
    // The oldest state needs all undo logs.
    if (hasHistory) await use(operator, { host: owner, words: [...restore.words, "--point", "@99:time"] });
  }
  const isFound = !(await operator.succeeds(check));
  expectFound(operator, harm, isFound);
  if (!isFound) await act(operator, restore);
  // The VM cannot mend a block that only an older state has.
  const keep = hasHistory && isFound ? "--keep 1" : "";
  await act(operator, command(owner, `backup ${name} --to ${folder} --check --replace-newer ${keep}`));
  await operator.type(check, { mustWork: true });
}

async function afterDamageOnHost(operator: Operator, step: Step, harm: Damage): Promise<void> {
  const { model } = operator;
  // A cut changes the file's size and time, as any program's write does. The other damage is silent.
  if (harm.kind === "image" && step.words[2] === "cut") model.changedAtMs.set(step.host, Date.now());
  await useOnHost(operator, step, harm);
  let report = await checkCopies(operator, model.others[0]!);
  expectFound(operator, harm, !report.ok);
  for (let left = REMEDY_ROUNDS_MAX; !report.ok || report.copies.some(hasFindings); left--) {
    if (left === 0)
      throw new Fault("dead-end", `after a ${harm.says}, the remedies leave ${JSON.stringify(report)}`);
    for (const want of await reportedEverywhere(operator, report)) await followRemedy(operator, want);
    report = await checkCopies(operator, model.vm.owner);
  }
  if (!hasBecomeRight(operator, harm)) expectFound(operator, harm, false);
  // A newer point may replace one while it is read.
  await eventually(() => readAllPoints(operator, step.host), 5000);
}

/** A zeroed block of a replica is right once a recovery point has brought the guest's own zeroes for it. */
function hasBecomeRight({ model }: Operator, { kind, path, block }: Damage): boolean {
  const stamps = model.history.present.contents.get(basename(path, ".raw"));
  return kind === "image" && stamps?.[block] === 0 && existsSync(path) && readImage(path)[block] === 0;
}

async function useOnHost(operator: Operator, step: Step, harm: Damage): Promise<void> {
  const { model } = operator;
  const { name, owner } = model.vm;
  const { host } = step;
  const how = optionOf(step, "then") ?? "check";
  const target = `${BACKUP_DISK}/after-write-${model.history.present.number}`;
  // The oldest point needs all undo logs.
  const point = (await operator.keptOn(host)).length > 0 && `--point @${harm.kind === "image" ? 0 : 99}`;
  if (how === "check") return;
  if (harm.kind === "replaced") {
    const typed = command(host, `restore ${name} --from ${dirname(harm.path)} --as second`);
    return expectFound(operator, harm, !(await operator.succeeds(typed)));
  }
  if (how === "export" && host === owner)
    return use(operator, command(owner, `export ${name} ${target}.sojourn`));
  if (how === "restore" && point)
    return use(operator, command(owner, `restore ${name} ${point} --on ${host} --as second`));
  if (!how.endsWith("migrate"))
    return use(operator, command(host, `backup ${name} --to ${target} ${point || ""}`));
  // The model does not know what QEMU makes of damaged tables.
  const isChecked = how === "checked-migrate" || model.bases !== undefined;
  const to = host === owner ? model.others[0]! : host;
  await use(operator, command(owner, `migrate ${name} ${to} ${isChecked ? "--check" : ""}`));
  const expectRight = async (): Promise<unknown> =>
    model.history.expect("the moved VM", (await filesOn(operator, model.vm.owner)) ?? new Map(), [
      model.history.present,
    ]);
  if (isChecked) await expectRight();
  // After a plain move, the destination has to mend or report the damage unasked.
  else
    await eventually(
      async () => (await damageWants(operator, to)).some(({ isUrgent }) => isUrgent) || expectRight(),
    );
}

/** Waits until `status` on every host names each host with a finding. Returns one problem of each such host. */
async function reportedEverywhere(operator: Operator, { copies }: CheckReport): Promise<StatusProblem[]> {
  const { model, site } = operator;
  const struck = new Set(copies.filter(hasFindings).map(({ hostName }) => hostName));
  const wants: StatusProblem[] = [];
  for (const keeper of struck)
    await eventually(async () => {
      // A recovery point or another check may have ended the problem since.
      const isOpen = (await site.call(keeper, "checks", {})).some(hasFindings);
      let want: StatusProblem | undefined;
      for (const host of isOpen ? model.up : []) {
        const status = await site.call(host, "status", {});
        want = status.wants.find((each) => DAMAGE_CODES.includes(each.code) && each.host === keeper);
        operator.expect(
          want !== undefined,
          "false-status",
          `${keeper} has found damage, and ${host} says: ${textOf(status)}`,
        );
      }
      if (want !== undefined) wants.push(want);
    });
  return wants;
}

async function followRemedy(
  operator: Operator,
  { host = "", says, remedy = "" }: StatusProblem,
): Promise<void> {
  const { model } = operator;
  const { name, owner, schedules } = model.vm;
  operator.note(`${says}\n  ${remedy}`);
  const [typed] = remediesIn(remedy, { host: owner, owner, name });
  if (typed === undefined) throw new Fault("dead-end", `"${says}" names no command: ${remedy}`);
  if (["protect", "purge"].includes(typed.words[1]!)) return act(operator, typed);
  if (typed.words.includes("--accept")) return void (await operator.type(typed));
  const putsBack = typed.words.includes("--put-back");
  // A damaged older point stays until newer ones replace it, or until it is purged.
  if (typed.words[1] === "points") await act(operator, command(host, `purge ${name}`));
  if (!putsBack && !remedy.includes(" point")) return;
  // A stop sends the next recovery point at once.
  if (!model.isRunning && !putsBack) await act(operator, command(owner, `start ${name}`));
  if (!putsBack) await operator.guest.write();
  if (model.isRunning) await act(operator, command(owner, `stop ${name}`));
  if (putsBack) await operator.type(typed);
  if (schedules.has(host)) await untilPoint(operator, host, 0);
}

export const DAMAGE_ACTIONS: readonly Action[] = [rot];
