/** Sojourn's backups, exports and restores. */

import { basename, resolve } from "node:path";
import type { Output } from "../../../../harness/terminal.ts";
import type { Contents } from "../../contents.ts";
import { includes, type State } from "../../history.ts";
import { readBackup, readExport, type SavedFiles } from "../../saved-files.ts";
import { command, OWNER, optionOf, type Step } from "../../steps.ts";
import { expectPoint } from "../checks.ts";
import { listDisks, readImages } from "../images.ts";
import { NAME } from "../model.ts";
import type { Action, Operator } from "../operator.ts";

export const NIGHTLY = "nightly";
/** Stands for the folder that the last restore has named for its undo. */
const REPLACED = "REPLACED";
/** Stands for the name of a host's newest recovery point. */
const NEWEST = "@0";

/** Returns the state that the files have. It must be that of their time, and not older than `before`. */
function checkSaved(operator: Operator, what: string, { contents, at }: SavedFiles, before: State): State {
  const { history } = operator.model;
  const state = history.expect(`${what}, of ${at},`, contents, history.at(at));
  operator.expect(includes(state, before), "old-result", `${what} lacks write ${before.number}`);
  return state;
}

export function checkExport(operator: Operator, file: string, before: State): void {
  checkSaved(operator, file, readExport(operator.site.path(file)), before);
}

/** Makes `host` the VM's host, after a restore or an adoption there. Returns what the VM's disks contain now. */
export async function goneBack(operator: Operator, host: string): Promise<Contents> {
  const { site, model } = operator;
  if (host !== model.owner) model.movedTo(host);
  model.ended();
  model.checkpoint = undefined;
  model.edit = undefined;
  model.isRunning = site.hostsWithGuest().includes(host);
  model.uuid = await site.hosts.virsh(host, "domuuid", NAME);
  const { id, generation, protection = [] } = await operator.show(host);
  await model.choices.adopt(site.cluster.host(host), { id, generation });
  model.replicas = new Set(protection.map(({ hostName }) => hostName));
  return readImages(operator, host, await listDisks(operator));
}

const backup: Action = {
  verb: "sojourn backup",
  weight: () => 10,
  draw: (_, dice) => command(OWNER, `backup ${NAME} --to ${dice.pick([NIGHTLY, NIGHTLY, "weekly"])}`),
  isPossible: (model, { host, words }) => model.hasOwner && host === model.owner && words.includes("--to"),
  async run(operator, typed) {
    const { site, model, guest } = operator;
    const folder = optionOf(typed, "--to")!;
    const [before, last] = [model.history.present, model.backups.get(folder)];
    const mustWork = model.job === undefined;
    const output = await guest.writeDuring(operator.type(typed, { mustWork }));
    const read = (): SavedFiles => readBackup(resolve(site.folder, folder));
    if (output.code === 0) model.backups.set(folder, checkSaved(operator, folder, read(), before));
    else if (last !== undefined)
      model.history.expect(`the last backup in ${folder}`, read().contents, [last]);
    return output;
  },
};

const exportVm: Action = {
  verb: "sojourn export",
  weight: () => 2,
  draw: () => command(OWNER, `export ${NAME} FILE`),
  isPossible: (model) => model.hasOwner,
  async run(operator, { host }) {
    const { model, guest } = operator;
    const [file, before] = [`export${model.nextNumber()}`, model.history.present];
    const typed = operator.type(command(host, `export ${NAME} ${file}`), {
      mustWork: model.job === undefined,
    });
    const output = await guest.writeDuring(typed);
    if (output.code === 0) checkExport(operator, file, before);
    return output;
  },
};

const restore: Action = {
  verb: "sojourn restore",
  weight: ({ replaced, isRunning }) => (replaced !== undefined && !isRunning ? 25 : 5),
  draw({ backups, receivers, replaced }, dice) {
    const sources = [
      ...[...backups.keys()].map((folder) => `--from ${folder}`),
      ...receivers.map((host) => `--point ${NEWEST} --on ${host}`),
    ];
    const isUndo = sources.length === 0 || (replaced !== undefined && dice.chance(0.7));
    return command(
      OWNER,
      `restore ${NAME} ${isUndo ? `--from ${REPLACED}` : dice.pick(sources)} --yes --force`,
    );
  },
  isPossible(model, typed) {
    const from = optionOf(typed, "--from");
    if (typed.host === model.down) return false;
    if (from === undefined) return model.receivers.includes(optionOf(typed, "--on") ?? "");
    return from === REPLACED ? model.replaced?.host === typed.host : model.backups.has(basename(from));
  },
  async run(operator, given) {
    const { model } = operator;
    const { history, replaced, hasOwner } = model;
    const { host } = given;
    const [from = "", keeper] = [optionOf(given, "--from"), optionOf(given, "--on")];
    const point = keeper === undefined ? undefined : await operator.pointOn(keeper);
    if (keeper !== undefined && point === undefined) return undefined;
    const values: Record<string, string | undefined> = {
      [REPLACED]: replaced?.folder,
      [NEWEST]: point?.name,
    };
    const sinceMs = Date.now();
    const mustWork = hasOwner && point === undefined && model.job === undefined;
    const output = await typeRestore(operator, {
      host,
      words: given.words.map((word) => values[word] ?? word),
    });
    operator.expect(output.code === 0 || !mustWork, "refused", `the restore fails: ${output.text}`);
    if (output.code !== 0 && point !== undefined && model.job === undefined) {
      const isReplaced = (await operator.pointOn(keeper!))?.at !== point.at;
      const hasOtherDisks = Date.parse(point.at) < model.disksSinceMs;
      operator.expect(
        isReplaced || hasOtherDisks,
        "refused",
        `point ${point.name} is not restored: ${output.text}`,
      );
    }
    if (output.code !== 0) return output;

    const [what, contents] = ["the restored VM", await goneBack(operator, host)];
    const saved = from === REPLACED ? replaced!.state : model.backups.get(basename(from));
    if (point === undefined) history.expect(what, contents, [saved!]);
    else expectPoint(model, { what, contents, at: point.at });
    const folder = /`sojourn restore \S+ --from ([^`\s]+)/.exec(output.text)?.[1];
    operator.expect(
      folder !== undefined || !hasOwner,
      "newer-destroyed",
      `restore names no undo: ${output.text}`,
    );
    model.replaced = folder === undefined ? undefined : { host, folder, state: history.present };
    if (!hasOwner) model.id = (await operator.show(host)).id;
    // A restored disk may keep its present size, so this is a new state.
    history.wrote(contents, sinceMs);
    return output;
  },
};

export const BACKUP_ACTIONS: readonly Action[] = [backup, exportVm, restore];

/** Follows the remedy for each old copy of a disk that the VM gets back. */
async function typeRestore(operator: Operator, step: Step): Promise<Output> {
  for (;;) {
    const output = await operator.type(step);
    const path = /older replica.*remedy: move (\S+) away/s.exec(output.text)?.[1];
    if (path === undefined) return output;
    await operator.type({ host: step.host, words: ["mv", path, `${path}-old`] }, { mustWork: true });
  }
}
