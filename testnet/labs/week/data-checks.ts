/** The checks of every step that look at data: nothing is wrong, and nothing is lost. */

import { readdirSync } from "node:fs";
import { join } from "node:path";
import { messageOf } from "../../../protocol/errors.ts";
import { differenceOf, isSame } from "./contents.ts";
import { filesOf, readAllPoints, readNewestPoint, readOlderPoints, readPoint } from "./copies.ts";
import { eventually, Fault } from "./fault.ts";
import { checkBases, checkLayersIn } from "./layers.ts";
import { HOSTS, type Rescued, type Saved } from "./model.ts";
import type { Operator } from "./operator.ts";
import type { Reports } from "./report-checks.ts";
import { readBackup, readExport, readImage, type SavedFiles } from "./saved-files.ts";
import { BACKUP_DISK, UNMOUNTED } from "./site.ts";

/** What `fill` leaves free on a host. It is far below the twentieth that copies have to leave to the guests. */
export const HOST_LEFT_BYTES: number = 512 << 10;

export async function checkData(operator: Operator, reports: Reports): Promise<void> {
  const { model, site } = operator;
  await eventually(async () => checkGuests(operator));
  await checkKeptFiles(operator);
  if (model.hasOwner) {
    const contents = filesOf(reports.get(model.vm.owner)!.detail) ?? new Map();
    model.history.expect(`the VM on ${model.vm.owner}`, contents, [model.history.present]);
  }
  for (const host of model.up) {
    if (host !== model.vm.owner && !model.tampered.has(host)) await checkReplica(operator, host, reports);
    const free = site.freeBytes(host);
    const message = `${host} had ${HOST_LEFT_BYTES} bytes free for its guests, and has ${free} now`;
    operator.expect(!model.full.has(host) || free >= HOST_LEFT_BYTES / 4, "disk-filled", message);
  }
  for (const rescued of model.rescued)
    if (!model.down.has(rescued.host)) await eventually(() => checkRescued(operator, rescued), 5000);
}

/** The older recovery points can be read, and are right. After a failed command, all points are read again. */
export async function checkListedPoints(
  operator: Operator,
  { hasFailed }: { hasFailed: boolean },
): Promise<void> {
  const { model } = operator;
  // A host rightly refuses to read a point with a damaged block.
  if (model.isInDoubt || model.spoilt?.struckCopy !== undefined) return;
  const keepers = model.up.filter((host) => model.isWell(host) && !model.tampered.has(host));
  // A newer point may replace one while it is read.
  const read = hasFailed ? readAllPoints : readOlderPoints;
  for (const host of keepers) await eventually(() => read(operator, host), 5000);
  if (!hasFailed || !model.hasOwner || model.wasFolderRestored) return;
  await eventually(async () => {
    for (const { hostName, point } of await operator.points(model.vm.owner)) {
      if (point === undefined || !keepers.includes(hostName)) continue;
      const isKept = (await operator.keptOn(hostName)).some(({ at }) => at >= point.at);
      const message = `${model.vm.owner} lists point ${point.name} on ${hostName}, which does not have it`;
      operator.expect(isKept, "point-lost", message);
    }
  });
}

/** Checks the files that no step may change: bystanders, base images, layers, backups and exports. */
export async function checkKeptFiles(operator: Operator): Promise<void> {
  const { model, site } = operator;
  model.bystanders.check();
  if (model.bases !== undefined) {
    checkBases({ bases: model.bases });
    // A daemon may delete files while they are listed.
    for (const disk of [...HOSTS, BACKUP_DISK])
      await eventually(async () => checkLayersIn(site.path(disk)), 2000);
  }
  for (const [path, saved] of model.backups) checkSaved(operator, path, saved, readBackup);
  for (const [path, saved] of model.exports) checkSaved(operator, path, saved, readExport);
}

function checkGuests({ site, model }: Operator): void {
  const found = site.hostsWithGuest().join(" and ") || "no host";
  const expected = model.isRunning ? model.vm.owner : "no host";
  if (found === expected) return;
  throw new Fault(
    found.includes(" and ") ? "runs-twice" : "not-done",
    `the guest runs on ${found}, and should on ${expected}`,
  );
}

/** A backup or an export stays as it is, until a command that exits with 0 replaces it. */
function checkSaved(
  { site }: Operator,
  path: string,
  saved: Saved,
  read: (path: string) => SavedFiles,
): void {
  let problem: string | undefined;
  try {
    const { contents, at } = read(site.path(path));
    problem =
      differenceOf(contents, saved.state.contents) ?? (at === saved.at ? undefined : `it names ${at}`);
  } catch (error) {
    problem = messageOf(error);
  }
  if (problem !== undefined)
    throw new Fault("backup-damaged", `${path} had the disks of ${saved.at}; now ${problem}`);
}

/** The newest recovery point of a host equals the disks at its time. */
async function checkReplica(operator: Operator, host: string, reports: Reports): Promise<void> {
  const { history, leftOn } = operator.model;
  const { detail, points } = reports.get(host)!;
  const known = points.find(({ hostName }) => hostName === host)?.point;
  if (known === undefined) return;
  leftOn.delete(host);
  const files = filesOf(detail);
  if (files !== undefined && history.at(known.at).some(({ contents }) => isSame(contents, files))) return;
  // While the next point arrives, the files are a mixture, and only the daemon can read the last one.
  await eventually(async () => {
    const read = await readNewestPoint(operator, host);
    if (read === undefined) return;
    const { point, contents, at } = read;
    // After a data folder was restored, the name may also be that of a later state, which `backup` then reads.
    const isLater = (await operator.keptOn(host)).some((each) => each.at === at && each.laterStateUntil);
    history.expect(`point ${point.name} on ${host}`, contents, history.at(isLater ? at! : point.at));
  }, 5000);
}

/** The host still has the lost writes: in files of their own, or as a recovery point. */
async function checkRescued(operator: Operator, rescued: Rescued): Promise<void> {
  const { host, state, why } = rescued;
  const images = imagesIn(operator.site.path(host));
  const isInFile = ([name, stamps]: [string, Uint32Array]): boolean =>
    images.some((image) => isSame(new Map([[name, image]]), new Map([[name, stamps]])));
  if ([...state.contents].every(isInFile)) return;
  const kept = await operator.keptOn(host);
  const points = kept.map(({ name }) => name).join(", ") || "none";
  // Reading a point takes a process, so do it only when the host's points have changed.
  if (rescued.foundAmong === points) return;
  for (const { name, at } of kept) {
    if (!operator.model.history.at(at).includes(state)) continue;
    if (!isSame((await readPoint(operator, host, name)).contents, state.contents)) continue;
    rescued.foundAmong = points;
    return;
  }
  const message = `${host} had the disks after write ${state.number} (${why}), and has lost them; its points: ${points}`;
  operator.expect(false, "newer-destroyed", message);
}

function imagesIn(dataDir: string): Uint32Array[] {
  return readdirSync(dataDir, { recursive: true, withFileTypes: true })
    .filter(
      (entry) => entry.isFile() && /\.(raw|qcow2)/.test(entry.name) && !entry.parentPath.includes(UNMOUNTED),
    )
    .map((entry) => readImage(join(entry.parentPath, entry.name)));
}
