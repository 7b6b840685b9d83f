/** The operator makes backups and exports, and uses them. */

import { execFileSync } from "node:child_process";
import { existsSync, rmSync, writeFileSync } from "node:fs";
import { until } from "../../../harness/waiting.ts";
import { type Action, isUsuallyPossible } from "../action.ts";
import { filesOn, statesOn, withPoint } from "../copies.ts";
import { eventually } from "../fault.ts";
import { includes, type State } from "../history.ts";
import { expectThinned, readKept } from "../history-checks.ts";
import { KEEP_RULES, type Kept, NOTHING_KEPT, withRule } from "../kept-states.ts";
import type { Operator } from "../operator.ts";
import { readBackup, readExport } from "../saved-files.ts";
import { BACKUP_DISK, SCHEDULED, UNMOUNTED } from "../site.ts";
import { command, OWNER, optionOf, step } from "../steps.ts";
import { hasFastReplica, untilNextPoints } from "./replication.ts";

const FOLDERS = ["nightly", "nightly", "nightly", "weekly"].map((name) => `${BACKUP_DISK}/${name}`);

const backup: Action = {
  verb: "sojourn backup",
  weight: () => 16,
  draw(model, dice) {
    const host = dice.pick([
      OWNER,
      ...model.vm.schedules.keys(),
      ...model.vm.schedules.keys(),
      dice.pick(model.up),
    ]);
    const own = host === OWNER ? model.vm.owner : host;
    const folder = dice.chance(model.full.has(own) ? 0.6 : 0.03) ? `${own}/${UNMOUNTED}` : dice.pick(FOLDERS);
    const point = host !== OWNER && dice.chance(0.15) ? `--point @${dice.below(3)}` : "";
    const hasRule = model.backups.get(folder)?.kept !== undefined;
    const keep = dice.chance(hasRule ? 0.2 : 0.5) ? `--keep ${dice.pick(KEEP_RULES)}` : "";
    return command(host, `backup ${model.vm.name} --to ${folder} ${point} ${keep}`);
  },
  isPossible: (model, step) =>
    isUsuallyPossible(model, step) && ![undefined, SCHEDULED].includes(optionOf(step, "--to")),
  async run(operator, given) {
    const { model, site, guest } = operator;
    const { host } = given;
    const { step, times, isReplaced } = await withPoint(operator, given, host);
    const folder = optionOf(step, "--to")!;
    const [before, last] = [model.history.present, model.backups.get(folder)];
    const isOwner = host === model.vm.owner;
    const newest = isOwner ? undefined : (await operator.replicaOn(host))?.point;
    const hasPoint = step.words.includes("--point");
    const hasRoom = !model.full.has(folder.split("/")[0]!) && model.isWell(host);
    const isNewest = isOwner ? !hasPoint && (last === undefined || includes(before, last.state)) : false;
    const isFirst =
      last === undefined &&
      !isOwner &&
      model.hasOwner &&
      model.vm.schedules.has(host) &&
      newest !== undefined;
    const mustWork = hasRoom && (isNewest || (isFirst && !model.tampered.has(host)));
    const keep = optionOf(step, "--keep");
    const known = last?.kept ?? (keep === undefined ? undefined : await keptBefore(operator, folder));
    const { code, stderr, text } = await guest.writeDuring(
      operator.type(step, { mustWork, isExcused: isReplaced }),
    );
    // A backup that has failed may have left its rule in the folder.
    if (code !== 0 && last && known) model.backups.set(folder, { ...last, kept: withRule(known, keep) });
    if (code !== 0) return;

    const { contents, at } = readBackup(site.path(folder));
    const state = model.history.expect(`${folder}, of ${at},`, contents, model.history.at(at));
    const kept = known && (await readKept(operator, folder, keep ? { ...known, rules: [keep] } : known));
    model.backups.set(folder, { state, at, ...(kept && { kept: expectThinned(operator, folder, kept) }) });
    const expectNew = (isNew: boolean, truth: string): void =>
      operator.expect(
        isNew,
        "old-result",
        `${truth}; the backup has write ${state.number}, of ${at}, and says: ${text}`,
      );
    if (hasPoint)
      expectNew(times.length === 0 || times.includes(at), `the point is of ${times.join(" or ")}`);
    else if (isOwner) expectNew(includes(state, before), `the VM had write ${before.number}`);
    else expectNew(newest === undefined || at >= newest.at, `${host} had a point of ${newest?.at}`);
    const isFed = isOwner || model.vm.schedules.has(host) || !model.hasOwner;
    const isHonest = isFed || hasPoint || stderr !== "" || includes(state, before);
    expectNew(isHonest, `the VM had write ${before.number}, and ${host} gets no recovery points`);
    const isStepBack = last !== undefined && at < last.at && !includes(state, last.state);
    const message = `${folder} had a backup of ${last?.at}, and one of ${at} has replaced it`;
    operator.expect(!isStepBack || step.words.includes("--replace-newer"), "newer-destroyed", message);
    await eventually(() => checkLastBackup(operator, { host, at }));
  },
};

/** A folder's first `--keep` makes an older state of its backup. */
async function keptBefore(operator: Operator, folder: string): Promise<Kept> {
  return operator.model.backups.has(folder) ? readKept(operator, folder) : NOTHING_KEPT;
}

/** The host that has made a backup, and the VM's host, report it as the last one, or a newer one. */
async function checkLastBackup(
  operator: Operator,
  { host, at }: { host: string; at: string },
): Promise<void> {
  const { model } = operator;
  for (const asked of new Set(model.hasOwner ? [host, model.vm.owner] : [host])) {
    const last = (await operator.show(asked)).backup?.last?.takenAt;
    operator.expect(
      last !== undefined && last >= at,
      "backup-untold",
      `${host} has made a backup of ${at}, and show on ${asked} says that the last one is of ${last}`,
    );
  }
}

/** A backup whose file server hangs, until the replicas have their next recovery points. */
const slowBackup: Action = {
  verb: "slow",
  weight: (model) => (hasFastReplica(model) ? 1 : 0),
  draw: () => step(OWNER, "slow backup"),
  isPossible: (model, { host }) => model.isRunning && model.isWellOwner(host),
  async run(operator, { host }) {
    const { site, model } = operator;
    const [begun, over] = [site.path("begun"), site.path("over")];
    for (const path of [begun, over]) rmSync(path, { force: true });
    const script = "touch begun; until [ -e over ] || [ ! -e begun ]; do sleep 0.2; done";
    let hasEnded = false;
    const typed = operator
      .type({ host, words: ["sojourn", "backup", model.vm.name, "--run", script] }, { mustWork: true })
      .finally(() => (hasEnded = true));
    const meanwhile = async (): Promise<void> => {
      await until("the backup's start", () => (existsSync(begun) || hasEnded ? true : undefined));
      await operator.guest.write();
      await untilNextPoints(operator).finally(() => writeFileSync(over, ""));
    };
    await Promise.all([typed, meanwhile()]);
  },
};

/** The operator keeps a backup with `cp -al`. */
const keep: Action = {
  verb: "keep",
  weight: (model) => (model.backups.size > 0 ? 2 : 0),
  draw: (model, dice) => step(OWNER, `keep ${dice.pick([...model.backups.keys()])}`),
  isPossible: ({ backups }, { words }) =>
    backups.has(words[1]!) && words[1]!.startsWith(BACKUP_DISK) && !backups.has(`${words[1]}.kept`),
  async run({ site, model }, { words }) {
    const folder = words[1]!;
    execFileSync("cp", ["-al", site.path(folder), site.path(`${folder}.kept`)]);
    model.backups.set(`${folder}.kept`, model.backups.get(folder)!);
  },
};

const exportVm: Action = {
  verb: "sojourn export",
  weight: (model) => (model.hasOwner ? 3 : 0),
  draw: (model, dice) => command(OWNER, `export ${model.vm.name} ${BACKUP_DISK}/${dice.below(4)}.sojourn`),
  async run(operator, step) {
    const { model, site, guest } = operator;
    const path = step.words[3]!;
    const before = model.history.present;
    const mustWork = model.isWellOwner(step.host) && !model.full.has(BACKUP_DISK) && !model.exports.has(path);
    if (!(await guest.writeDuring(operator.succeeds(step, { mustWork })))) return;
    operator.expect(!model.exports.has(path), "newer-destroyed", `${path} was a complete export`);
    const { contents, at } = readExport(site.path(path));
    const state = model.history.expect(`${path}, of ${at},`, contents, model.history.at(at));
    operator.expect(includes(state, before), "old-result", `${path} lacks write ${before.number}`);
    model.exports.set(path, { state, at });
  },
};

const importVm: Action = {
  verb: "sojourn import",
  weight: (model) => (model.exports.size > 0 ? 4 : 0),
  draw: (model, dice) => command(dice.pick(model.others), `import ${dice.pick([...model.exports.keys()])}`),
  isPossible: (model, step) =>
    isUsuallyPossible(model, step) && step.host !== model.vm.owner && model.exports.has(step.words[2]!),
  async run(operator, step) {
    const { model } = operator;
    const { host } = step;
    const { state } = model.exports.get(step.words[2]!)!;
    const held = model.tampered.has(host) ? [] : await statesOn(operator, host);
    const hasNothing = (await filesOn(operator, host)) === undefined;
    if (
      !(await operator.succeeds(step, {
        mustWork: hasNothing && model.isWell(host) && !model.wasFolderRestored,
      }))
    )
      return;
    const isNewer = (each: State): boolean => includes(model.history.present, each) && !includes(state, each);
    const message = `${host} had write ${held[0]?.number}, and has imported the older write ${state.number}`;
    operator.expect(held.length === 0 || !held.every(isNewer), "newer-destroyed", message);
    model.tampered.delete(host);
    model.leftOn.set(host, state);
    // A replica may have its next recovery point already. The checks of every step look at that.
    if (!model.vm.schedules.has(host))
      model.history.expect(`the replica on ${host}`, (await filesOn(operator, host)) ?? new Map(), [state]);
  },
};

export const BACKUP_ACTIONS: readonly Action[] = [backup, slowBackup, keep, exportVm, importVm];
