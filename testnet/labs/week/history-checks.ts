/** Checks the backup folders' older states and the schedule: each state equals the disks at its time, and none is lost. */

import { cpSync, existsSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { openFolder } from "../../../node/archive/backup/folder-source.ts";
import { contentsOf } from "../../../node/formats/backup/image-blocks.ts";
import { closing } from "../../../node/system/closing.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { Contents } from "./contents.ts";
import { eventually, Fault } from "./fault.ts";
import { type Dated, type Kept, lostOf, NOTHING_KEPT, rulesOf } from "./kept-states.ts";
import type { Operator } from "./operator.ts";
import { readImages, type SavedState, statesIn } from "./saved-files.ts";
import { SCHEDULED } from "./site.ts";

/** The checks of every step. */
export async function checkHistories(operator: Operator): Promise<void> {
  const { model } = operator;
  for (const [folder, saved] of model.backups)
    if (saved.kept !== undefined)
      model.backups.set(folder, { ...saved, kept: await readKept(operator, folder, saved.kept) });
  await readScheduled(operator);
  if (model.hasOwner) await eventually(() => checkSchedule(operator));
}

/** Reads what the schedule's runs have left. None may begin after the schedule has ended. */
export async function readScheduled(operator: Operator): Promise<Kept> {
  const { backupSchedule: schedule } = operator.model;
  schedule.kept = await readKept(operator, SCHEDULED, schedule.kept);
  const late = schedule.kept.states.find(({ at }) => Date.parse(at) > schedule.endedAtMs);
  operator.expect(late === undefined, "not-done", `the schedule has ended, and made a backup of ${late?.at}`);
  return schedule.kept;
}

/** After a good backup, a folder has no state that its rule does not keep. */
export function expectThinned(operator: Operator, folder: string, kept: Kept): Kept {
  const rules = rulesOf(kept, kept.states);
  const message = `${folder} has ${namesOf(kept.states)}, with --keep ${kept.rules.join(" or ")}`;
  operator.expect(rules.length > 0, "not-done", message);
  return rules.length > 0 ? { ...kept, rules } : kept;
}

/** Reads all states of a folder if its list has changed. Reads a copy, because a lock would make a scheduled run fail. */
export async function readKept(operator: Operator, folder: string, before = NOTHING_KEPT): Promise<Kept> {
  const { site, model } = operator;
  const [path, copy] = [site.path(folder), site.path("copied-backup")];
  if (listTextOf(path) === before.listText) return before;
  const listText = await eventually(async () => {
    const text = listTextOf(path);
    rmSync(copy, { recursive: true, force: true });
    if (text !== "") cpSync(path, copy, { recursive: true });
    if (listTextOf(path) !== text) throw new Fault("broken", `${folder} changes all the time`);
    return text;
  });
  const listed = listText === "" ? [] : statesIn(listText);
  const lost = lostOf(before, listed);
  const lists = `it had ${namesOf(before.states)}, and has ${namesOf(listed)} now`;
  const message = `${folder} has lost its state of ${lost}, with --keep ${before.rules.join(" or ")}: ${lists}`;
  operator.expect(lost === undefined, "state-deleted", message);
  const states: Kept["states"][number][] = [];
  for (const saved of listed) {
    const { point, at } = saved;
    const what = `the state of ${at} in ${folder}`;
    const contents = await readState(copy, saved, saved === listed.at(-1)).catch((error: unknown) => {
      throw new Fault("backup-damaged", `${what} cannot be read: ${messageOf(error)}`);
    });
    states.push({ point, at, state: model.history.expect(what, contents, model.history.at(at)) });
  }
  return { rules: before.rules, states, listText };
}

function listTextOf(folder: string): string {
  const path = join(folder, "backup.json");
  return existsSync(path) ? readFileSync(path, "utf8") : "";
}

/** Writes the state's images into the folder, where a qcow2 image finds its layers. */
function readState(folder: string, { at, vbds }: SavedState, isNewest: boolean): Promise<Contents> {
  return closing(async (later) => {
    const { stores } = await openFolder(folder, later, { point: isNewest ? undefined : at });
    const files = vbds.map(({ name, file }) => ({ name, path: join(folder, `read-${file}`) }));
    for (const [index, store] of stores.entries())
      writeFileSync(files[index]!.path, await contentsOf(store, { offset: 0, length: store.sizeBytes }));
    return readImages(files);
  });
}

/** The schedule follows its VM. */
async function checkSchedule(operator: Operator): Promise<void> {
  const { model, site } = operator;
  const { terms } = model.backupSchedule;
  const { backupSchedule: shown } = await operator.show(model.vm.owner);
  const says = shown ? `${shown.folder} every ${shown.everyMs / 1000} s, keep ${shown.keep}` : "none";
  const truth = terms ? `${site.path(SCHEDULED)} every ${terms.everySeconds} s, keep ${terms.keep}` : "none";
  const message = `show on ${model.vm.owner} says that the backup schedule is ${says}; the truth is ${truth}`;
  operator.expect(says === truth, "false-settings", message);
}

function namesOf(states: readonly Dated[]): string {
  return states.map(({ point, at }) => `${point} of ${at}`).join(", ") || "no state";
}
