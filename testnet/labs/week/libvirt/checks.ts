/** Compares the VM, its copies and the hosts' reports with the model. */

import { rmSync } from "node:fs";
import { isDeepStrictEqual } from "node:util";
import { parseXml, textAt } from "../../../../node/hypervisors/libvirt/xml.ts";
import { type Contents, differenceOf, isSame } from "../contents.ts";
import { eventually, Fault } from "../fault.ts";
import type { State } from "../history.ts";
import { readBackup } from "../saved-files.ts";
import { command } from "../steps.ts";
import { formatOf, listDisks, readImages } from "./images.ts";
import { type Disk, type Model, NAME } from "./model.ts";
import type { Operator } from "./operator.ts";

/** A failed recovery point is tried again after up to 10 s, and a host that was lost is dialled again later. */
export const POINT_WITHIN_MS = 45_000;

/** The guest, the files that libvirt says it uses, and those of its next boot have all that the guest has written. */
export async function checkVm(operator: Operator): Promise<void> {
  const { model, guest } = operator;
  if (!model.hasOwner) return;
  const disks = await listDisks(operator);
  if (!isDeepStrictEqual(disks, model.disks)) model.disksSinceMs = Date.now();
  model.disks = disks;
  await guest.flush();
  await checkFiles(operator, "the VM", model.disks);
  const next = await listDisks(operator, { isInactive: true });
  if (filesOf(next) !== filesOf(model.disks)) await checkFiles(operator, "the VM's next boot", next);
  await guest.check();
  await checkSnapshots(operator);
  await checkEdit(operator);
}

/** The last edit is in the definition, wherever the VM has moved since. */
async function checkEdit(operator: Operator): Promise<void> {
  const { edit, owner, uuid } = operator.model;
  if (edit === undefined) return;
  const xml = parseXml(await operator.site.libvirt(owner).xml(uuid, { isInactive: true }));
  const title = textAt(xml, "title");
  operator.expect(
    title === `${edit}`,
    "wrong-contents",
    `on ${owner}, the VM's title is "${title}", not "${edit}"`,
  );
}

/** The file below an external snapshot's overlay stays as it was. */
async function checkSnapshots(operator: Operator): Promise<void> {
  const { disks, overlays, owner } = operator.model;
  for (const { name, path, hasBacking } of disks) {
    const snapshot = overlays.get(path);
    if (snapshot === undefined || !hasBacking) continue;
    const found = await readImages(operator, owner, [snapshot.base]);
    const difference = differenceOf(found, new Map([[name, snapshot.stamps]]));
    operator.expect(
      difference === undefined,
      "wrong-contents",
      `in the snapshot ${snapshot.base.path}, ${difference}`,
    );
  }
}

async function checkFiles(operator: Operator, what: string, disks: readonly Disk[]): Promise<void> {
  const { history, owner, contents } = operator.model;
  const found = await readImages(operator, owner, disks);
  history.expect(`${what} on ${owner} (${filesOf(disks)})`, found, [history.present]);
  const message = `${what} has the disks ${sizesOf(found)}, and should have ${sizesOf(contents)}`;
  operator.expect(sizesOf(found) === sizesOf(contents), "wrong-contents", message);
}

function filesOf(disks: readonly Disk[]): string {
  return disks
    .map(({ name, path, format }) => `${name}: ${format} ${path}`)
    .toSorted()
    .join(", ");
}

function sizesOf(contents: Contents): string {
  return [...contents]
    .map(([name, { length }]) => `${name} of ${length} blocks`)
    .toSorted()
    .join(", ");
}

/** The guest runs where it should, and every host lists the VM there, with the id that it has always had. */
export async function checkPlace(operator: Operator): Promise<void> {
  const { site, model } = operator;
  await eventually(async () => {
    const found = site.hostsWithGuest();
    const message = `the guest runs on [${found}], and should ${model.isRunning ? `on ${model.owner}` : "not"}`;
    if (found.join() !== (model.isRunning ? model.owner : ""))
      throw new Fault(found.length > 1 ? "runs-twice" : "not-done", message);
  });
  if (!model.hasOwner) return;
  if (model.isPaused) {
    const paused = await site.libvirt(model.owner).domains({ onlyPaused: true });
    operator.expect(paused.length > 0, "not-done", `the paused guest was resumed on ${model.owner}`);
  }
  for (const host of model.up)
    await eventually(async () => {
      const row = await operator.show(host);
      const { id, hostName, state } = row;
      const real = model.isPaused ? "suspended" : model.isRunning ? "running" : "off";
      const shown = state === "running" || state === "suspended" ? state : "off";
      // Other hosts learn of a pause only when the VM moves.
      const isUntold = model.isPaused && shown === "running" && host !== model.owner;
      const isTrue = id === model.id && hostName === model.owner && (shown === real || isUntold);
      const truth = `${model.id} is ${real} on ${model.owner}`;
      operator.expect(isTrue, "false-place", `${truth}; ${host} says that ${id} is ${state} on ${hostName}`);
      model.placement.checkVm(`show on ${host}`, row);
      if (host === model.owner) model.placement.home = row.home?.hostName;
    });
}

/** Each host's newest recovery point equals the disks at its time. */
export async function checkPoints(operator: Operator): Promise<void> {
  // A newer point may replace the one that is being read.
  for (const host of operator.model.others) {
    const found = await eventually(() => readNewPoint(operator, host));
    if (found === undefined) continue;
    const { model } = operator;
    expectPoint(model, { ...found, what: `the point of ${found.at} on ${host}` });
    model.checkedPoints.set(host, found.at);
  }
}

async function readNewPoint(
  operator: Operator,
  host: string,
): Promise<{ contents: Contents; at: string } | undefined> {
  const { site, model } = operator;
  const point = await operator.pointOn(host);
  if (point === undefined || model.checkedPoints.get(host) === point.at) return undefined;
  const { vbdFiles = [] } = await operator.show(host);
  const images = vbdFiles.map(({ name, path }) => ({
    name,
    path,
    format: formatOf(site.hosts.path(host, path)),
  }));
  const contents = await readImages(operator, host, images);
  if (model.history.at(point.at).some((state) => isSame(state.contents, contents)))
    return { contents, at: point.at };
  // While the next point arrives, the files are a mixture, and only the daemon can read the last one.
  rmSync(site.path("point"), { recursive: true, force: true });
  await operator.type(command(host, `backup ${NAME} --point ${point.name} --to point`), { mustWork: true });
  return readBackup(site.path("point"));
}

/** Throws unless these are the disks of the time `at`. A disk that the VM has lost since may be missing. */
export function expectPoint(
  model: Model,
  { what, contents, at }: { what: string; contents: Contents; at: string },
): void {
  const isKept = ([name]: [string, unknown]): boolean => contents.has(name) || model.contents.has(name);
  const candidates = model.history
    .at(at)
    .map((state): State => ({ ...state, contents: new Map([...state.contents].filter(isKept)) }));
  model.history.expect(what, contents, candidates);
}

/** Waits until the host has a recovery point of `sinceMs` or later, or the last one of a VM that is off. */
export async function untilPoint(operator: Operator, host: string, sinceMs: number): Promise<void> {
  const { owner, isRunning } = operator.model;
  await eventually(async () => {
    const replica = (await operator.show(owner)).protection?.find(({ hostName }) => hostName === host);
    const isNew = replica?.point !== undefined && Date.parse(replica.point.at) >= sinceMs;
    const message = `${host} gets no recovery point; ${owner} says ${JSON.stringify(replica)}`;
    operator.expect(isRunning ? isNew : replica?.isLast === true, "no-point", message);
  }, POINT_WITHIN_MS);
}
