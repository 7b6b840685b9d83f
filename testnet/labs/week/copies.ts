/** Finds out what a host's copy of the VM contains. */

import { existsSync, rmSync } from "node:fs";
import type { DomainDetail } from "../../../node/contract/api.ts";
import type { Contents } from "./contents.ts";
import { eventually, Fault } from "./fault.ts";
import type { State } from "./history.ts";
import { kindOf, type Listed } from "./listed-states.ts";
import type { Operator } from "./operator.ts";
import { readBackup, readImages, type SavedFiles } from "./saved-files.ts";
import { command, optionOf, type Step } from "./steps.ts";

/** A failed recovery point is tried again after up to 15 s, and the next regular one comes after 10 s. */
const POINT_WITHIN_MS = 45_000;
/** So many recovery points in a row may be gone before the command that reads them has started. */
const REPLACED_MAX = 5;

/** Returns the contents of the files that `show` names on this host; undefined if it has none. */
export async function filesOn(operator: Operator, host: string): Promise<Contents | undefined> {
  return filesOf(await operator.show(host));
}

export function filesOf({ vbdFiles = [] }: DomainDetail): Contents | undefined {
  const files = vbdFiles.filter(({ path }) => existsSync(path));
  return files.length === 0 ? undefined : readImages(files);
}

/** Reads a recovery point with `sojourn backup`. */
export async function readPoint(operator: Operator, host: string, point: string): Promise<SavedFiles> {
  const { site, model } = operator;
  const folder = site.path("scratch");
  rmSync(folder, { recursive: true, force: true });
  // A printed remedy may have named this folder, as that of the host's last backup.
  model.backups.delete("scratch");
  await operator.type(command(host, `backup ${model.vm.name} --point ${point} --to scratch`), {
    mustWork: true,
  });
  return readBackup(folder);
}

/** Reads the host's newest recovery point, if it has one. Takes the next one if that has replaced it meanwhile. */
export async function readNewestPoint(
  operator: Operator,
  host: string,
): Promise<(SavedFiles & { point: { name: string; at: string } }) | undefined> {
  for (let replaced = 0; ; replaced++) {
    const point = (await operator.replicaOn(host))?.point;
    if (point === undefined) return undefined;
    try {
      return { ...(await readPoint(operator, host, point.name)), point };
    } catch (error) {
      const isReplaced = (await operator.replicaOn(host))?.point?.at !== point.at;
      if (!isReplaced || !String(error).includes("POINT_UNKNOWN") || replaced === REPLACED_MAX) throw error;
    }
  }
}

/** Each recovery point that the host lists equals the disks at its time. `isWanted` selects some of them. */
export async function readAllPoints(
  operator: Operator,
  host: string,
  isWanted: (point: Listed, index: number) => boolean = () => true,
): Promise<void> {
  const { history, readStates } = operator.model;
  const before = await operator.keptOn(host);
  for (const point of before.filter(isWanted)) {
    const { name } = point;
    const reading = point.isChanged ? expectChanged(operator, host, point) : readPoint(operator, host, name);
    const read = await reading.catch(async (error: unknown) => {
      const now = (await operator.keptOn(host)).map((each) => each.name);
      const isReplaced = !now.includes(name) && now.some((each) => !before.some((old) => old.name === each));
      if (!isReplaced) throw error;
    });
    if (read) history.expect(`point ${name} on ${host}`, read.contents, history.at(read.at));
    if (point !== before[0] || kindOf(point) === "set aside") readStates.add(keyOf(host, point));
  }
}

/** A point is listed as changed only after the lab has changed it, and `backup` never passes it off as sound. */
async function expectChanged(operator: Operator, host: string, point: Listed): Promise<undefined> {
  const { site, model } = operator;
  const what = `point ${point.name} on ${host} is listed as changed`;
  const wasChanged = Date.parse(point.at) <= (model.changedAtMs.get(host) ?? 0);
  operator.expect(wasChanged, "point-lost", `${what}, and no other program has written to it`);
  rmSync(site.path("scratch"), { recursive: true, force: true });
  model.backups.delete("scratch");
  const typed = command(host, `backup ${model.vm.name} --point ${point.name} --to scratch`);
  const { code, text } = await operator.type(typed);
  const isUnique = point.ownEndUntil !== undefined || point.laterStateUntil !== undefined;
  const isTold = isUnique ? code === 0 && text.includes("another program") : text.includes("(POINT_CHANGED)");
  operator.expect(isTold, "wrong-contents", `${what}, and \`backup\` says: ${text}`);
}

/** Reads each point once when a newer one has overwritten its blocks, and once more when it was set aside. */
export function readOlderPoints(operator: Operator, host: string): Promise<void> {
  const { readStates } = operator.model;
  return readAllPoints(
    operator,
    host,
    (point, index) => (index > 0 || kindOf(point) === "set aside") && !readStates.has(keyOf(host, point)),
  );
}

function keyOf(host: string, point: Listed): string {
  return `${host} ${point.at} ${kindOf(point)}`;
}

/**
 * Returns the states that the host's newest whole copy may have. Its recovery point's time decides. Without a point, its
 * files and `leftOn` decide.
 */
export async function statesOn(operator: Operator, host: string): Promise<State[]> {
  const { history, leftOn } = operator.model;
  const point = (await operator.replicaOn(host))?.point;
  const contents = await filesOn(operator, host);
  const found = contents && history.find(contents);
  if (point === undefined) {
    // The files may have some or all blocks of a first point that was cut short. The host undoes those before any use.
    const left = contents && leftOn.get(host);
    return [...new Set([left, found])].filter((state) => state !== undefined);
  }
  return history.ofPoint(point.at, found);
}

/** Returns the hosts that have to get recovery points now. */
export function receivers({ model }: Operator): string[] {
  if (!model.isWellOwner(model.vm.owner)) return [];
  return [...model.vm.schedules]
    .filter(([host, { isThrottled }]) => model.isWell(host) && !isThrottled)
    .map(([host]) => host);
}

/** Waits until the host has a recovery point of `sinceMs` or later, or the last one of a VM that is off. */
export async function untilPoint(operator: Operator, host: string, sinceMs: number): Promise<void> {
  const { vm } = operator.model;
  await eventually(async () => {
    const copy = (await operator.show(vm.owner)).protection?.find(({ hostName }) => hostName === host);
    const isNew = copy?.point !== undefined && Date.parse(copy.point.at) >= sinceMs;
    if (vm.state === "running" ? isNew : copy?.isLast) return;
    const late = copy?.late ?? "";
    if (operator.model.meetsLargerCopy(late) || operator.model.meetsUnprovedCopy(late)) return;
    throw new Fault("no-point", `${host} gets no recovery point; ${vm.owner} says ${JSON.stringify(copy)}`);
  }, POINT_WITHIN_MS);
}

/** Takes the VM's settings from its host, after they have come from a copy or from a restored folder. */
export async function adoptSettings(operator: Operator): Promise<void> {
  const { vm, wasThrottled } = operator.model;
  const { name, generation, memoryBytes, protection = [], restart } = await operator.show(vm.owner);
  await operator.model.choices.adopt(operator.site.host(vm.owner), { id: operator.domain, generation });
  // Only `list` has the size that the guest sees of a qcow2 image.
  const rows = await operator.site.call(vm.owner, "list", {});
  const { vbds } = rows.find(({ id }) => id === operator.domain)!;
  operator.model.listed.arrivedAt(vm.owner);
  vm.name = name;
  vm.memoryBytes = memoryBytes;
  vm.disks = new Map(vbds.map((vbd) => [vbd.name, vbd.guestBytes ?? vbd.sizeBytes]));
  vm.schedules = new Map(
    protection.map(({ hostName, everySeconds }) => [
      hostName,
      { everySeconds: everySeconds!, isThrottled: wasThrottled },
    ]),
  );
  vm.hasFailover = restart !== undefined;
}

export type StepWithPoint<S> = {
  step: S;
  /** The times of the host's recovery points with the name that the step has. */
  times: string[];
  /** Whether a newer recovery point has replaced that one since. */
  isReplaced(): Promise<boolean>;
};

/** Replaces `--point @N` with the name of the host's recovery point N, where 0 is the newest. Names differ between runs. */
export async function withPoint<S extends Step>(
  operator: Operator,
  given: S,
  host: string,
): Promise<StepWithPoint<S>> {
  const wanted = optionOf(given, "--point");
  if (wanted === undefined) return { step: given, times: [], isReplaced: async () => false };
  const kept = await operator.keptOn(host);
  const name = wanted.startsWith("@")
    ? ((kept[Number(wanted.slice(1))] ?? kept.at(-1))?.name ?? "1.1")
    : wanted;
  const times = kept.filter((point) => point.name === name).map(({ at }) => at);
  return {
    step: { ...given, words: given.words.map((word) => (word === wanted ? name : word)) },
    times,
    isReplaced: async () =>
      times.length > 0 && !(await operator.keptOn(host)).some(({ at }) => times.includes(at)),
  };
}
