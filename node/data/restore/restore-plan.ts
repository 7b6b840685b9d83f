/** Decides which files a restore writes and replaces, and says what the VM loses. Changes nothing. */

import { randomBytes, randomUUID } from "node:crypto";
import { accessSync, constants, existsSync, realpathSync, statSync } from "node:fs";
import { dirname, join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { baseNameOf, layerName, useOf } from "../../../protocol/layers.ts";
import { isSameLineage, successorId } from "../../../protocol/lineage.ts";
import { nameOfPoint } from "../../../protocol/points/messages.ts";
import { qcow2Names } from "../../../protocol/qcow2-names.ts";
import { isOffState } from "../../../protocol/travelling-state.ts";
import {
  unsavedDisks,
  unsavedParts,
  unsavedWarning,
  withUnsavedDisks,
} from "../../../protocol/unsaved-disks.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import { arrivals } from "../../../storage/metadata/journal-queries.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { NodeError } from "../../errors/errors.ts";
import type { RestoredState, RestorePlan, RestoreTarget } from "../../ipc/restore-side.ts";
import { formatSize } from "../../system/sizes.ts";
import type { DataDeps } from "../deps.ts";
import { newFileOf } from "../domains/copies/arriving-places.ts";
import { isVbdName } from "../domains/copies/copies.ts";
import { freePath } from "../domains/copies/kept-copies.ts";
import { isTheirs } from "../domains/guests/boot.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { obstacleOf } from "../domains/save-warnings.ts";
import { restoredSettings } from "./restored-settings.ts";

export type PlanDeps = DataDeps<"self" | "metadata" | "paths" | "clock"> & {
  domains: HostDomains;
  nameOf(host: string): Promise<string>;
};

type SavedDisk = RestoredState["vbds"][number];

export type PlannedDisk = SavedDisk & {
  /** The disk's number in the source. */
  index: number;
  /** The new file, until it is moved to `place`. */
  staged: string;
  /** `path`: the disk's final path. `place`: the file or device to which that path resolves. */
  path: string;
  place: string;
  /** True if `place` cannot be replaced by another file, as a device cannot. The data is copied into it. */
  isFixed: boolean;
  /** The disk of this name and format that the VM has now. */
  present: VbdRecord | undefined;
  /** The file name of its base image. */
  layer?: string | undefined;
};

export type Plan = RestorePlan & {
  /** The VM's record after the restore, but still listing its current disks. */
  record: DomainRecord;
  /** The VM and its disks before the restore; undefined for a new VM. */
  before: { record: DomainRecord; vbds: readonly VbdRecord[] } | undefined;
  /** True if the VM keeps the settings that it has when it is off. */
  keepsSettings: boolean;
  disks: readonly PlannedDisk[];
  /** The present disks that stay as they are, because the backup has left them out. `index`: the place among all disks. */
  untouched: readonly (SavedDisk & { index: number; path: string })[];
  /** Makes the names of this restore's files unique, and tells when it began. */
  stamp: string;
};

/**
 * A restore's source and target. `isPoint`: from a recovery point, whose settings are not restored, because a replica
 * has only the newest ones.
 */
type Wish = { state: RestoredState; target: RestoreTarget; isPoint: boolean };

/** Plans a restore. Throws RESTORE_REFUSED, DOMAIN_ELSEWHERE, HYPERVISOR_UNSUPPORTED, HYPERVISOR_BAD_SPEC. */
export async function planRestore(deps: PlanDeps, { state, target, isPoint }: Wish): Promise<Plan> {
  const time = new Date(deps.clock.wallMs()).toISOString().slice(0, 19).replaceAll(/[-:]/g, "");
  const stamp = `${time}-${randomBytes(2).toString("hex")}`;
  const names = state.vbds.map(({ name }) => name);
  const bad = names.find((name, index) => !isVbdName(name) || names.indexOf(name) !== index);
  if (bad !== undefined)
    refuse(state.name, `"${bad}" cannot be the name of its disk`, "restore another backup");
  const plan =
    "domain" in target
      ? await planOver(deps, { state, stamp, isPoint, id: target.domain })
      : await planNew(deps, { state, stamp, isPoint, ...target });
  await deps.domains.hypervisorFor(plan.record).manager?.resting.refuseUndefinable(plan.record.config);
  const images = [...plan.disks, ...plan.untouched]
    .filter(({ format }) => format === "qcow2")
    .map(({ name }) => name);
  if (images.toSorted().join() !== qcow2Names(plan.record).toSorted().join())
    refuse(
      plan.record.name,
      "the disk formats in its settings do not match its disks",
      "restore another backup",
    );
  for (const disk of plan.disks) {
    const unmounted = await whyUnmounted(deps, plan.record, disk);
    if (unmounted !== undefined)
      refuse(
        plan.record.name,
        `${disk.path} cannot be created, because ${unmounted}`,
        "mount it; if it is lost, mount another file system there, or the empty folder onto itself with `mount --bind`",
      );
  }
  const disks = plan.disks.map((disk) => ({ ...disk, layer: baseNameOf(plan.record, disk.name) }));
  // Warn only for a backup. For a recovery point, the host that keeps it gives this warning.
  const lack = isPoint ? undefined : unsavedWarning("the backup", state.settings);
  return {
    ...plan,
    disks,
    notes: [
      ...plan.notes,
      ...plan.untouched.map(({ name }) => `the backup has left ${name} out, so that disk stays as it is now`),
      ...disks.flatMap(({ name, isLeftOut }) =>
        isLeftOut ? `the backup has left ${name} out, so that disk will be empty` : [],
      ),
      ...(lack === undefined ? [] : [lack]),
      ...(await lackedLayers(deps, plan.record, state)),
    ],
  };
}

/** Names the missing mount, if the disk's path lies below one. That mount would later hide a file that is created there. */
function whyUnmounted(
  { domains }: PlanDeps,
  { id: domain }: DomainRecord,
  { name, path }: { name: string; path: string },
): Promise<string | undefined> {
  return domains.vbds.gate.refuseUnmounted([{ domain, name, path }]).then(
    () => undefined,
    // Ignore other errors: an unreadable disk is what a restore is for.
    (error: unknown) =>
      error instanceof NodeError && error.code === "FILE_UNUSABLE"
        ? (error as NodeError<"FILE_UNUSABLE">).detail.reason
        : undefined,
  );
}

/** Returns a note for each CD or kernel that neither this host nor the source has. Refuses if that is a base image. */
async function lackedLayers(
  { domains }: PlanDeps,
  record: DomainRecord,
  { layers: offered = [] }: RestoredState,
): Promise<string[]> {
  const lacked = (await domains.layers.lackedBy(record)).filter(
    (layer) => !offered.includes(layerName(layer)),
  );
  return lacked.map((layer) => {
    const text = `${useOf(layer)}, ${layerName(layer)}, is neither in the backup nor on this host`;
    if ("file" in layer) return text;
    return refuse(
      record.name,
      text,
      "copy that file into the backup folder, from a host on which the VM has been",
    );
  });
}

type Common = { state: RestoredState; stamp: string; isPoint: boolean };

async function planNew(
  deps: PlanDeps,
  {
    state,
    stamp,
    isPoint,
    name,
    isClone,
    isSuccessor = false,
  }: Common & Exclude<RestoreTarget, { domain: string }>,
): Promise<Plan> {
  const { self, metadata, domains, clock } = deps;
  const original = isPoint ? await metadata.domains.get(state.domain) : undefined;
  const { hypervisor, memoryBytes, config: saved } = original ?? state.settings;
  const resting = domains.hypervisor(hypervisor).manager?.resting;
  // Treat the new VM as a clone if this host's libvirt still has the original, as after `sojourn release`.
  const isBesideOriginal = isClone || (await resting?.namesakeOf(saved)) !== undefined;
  const { config, notes } = restoredSettings(
    { hypervisor, config: saved },
    { name, present: undefined, isClone: isBesideOriginal, isSuccessor },
  );
  const record: DomainRecord = {
    id: isSuccessor ? successorId(state.domain, randomUUID()) : randomUUID(),
    name,
    hypervisor,
    memoryBytes,
    config,
    vbds: [],
    generation: 1,
    owner: self,
    state: "stopped",
    createdAt: clock.wallMs(),
  };
  const other = await resting?.namesakeOf(config);
  if (other !== undefined) {
    const isArriving = (await arrivals(metadata)).some(({ domain }) => isSameLineage(domain, state.domain));
    // libvirt has no definition of a guest that waits for a handover.
    const remove = isArriving
      ? `it waits for a migration's handover. Unless ${toType`sojourn recover ${other}`} can run it, type ${toType`virsh destroy ${other}`}`
      : `if that VM is not needed, type ${toType`virsh undefine ${other} --nvram`}`;
    refuse(
      name,
      `${hypervisor} on this host already has a VM ${other} with its name or UUID`,
      `${remove}, and run this again; or add ${toType`--as ${`${name}-restored`}`}`,
    );
  }
  if (original !== undefined) refuseOtherDisks(original, state);
  const disks = state.vbds.map((vbd, index) => newDisk(deps, { record, stamp }, { ...vbd, index }));
  return {
    record,
    before: undefined,
    keepsSettings: false,
    disks,
    untouched: [],
    stamp,
    config,
    losses: [],
    notes,
  };
}

async function planOver(
  deps: PlanDeps,
  { state, stamp, isPoint, id }: Common & { id: string },
): Promise<Plan> {
  const { domains, metadata } = deps;
  const losses: string[] = [];
  const known = await domains.mine(id);
  const { name } = known;
  const asNew = `${toType`--as ${`${name}-restored`}`} restores it as a new VM`;
  if (state.settings.hypervisor !== known.hypervisor)
    refuse(
      name,
      `it is a ${known.hypervisor} VM, and the backup is of a ${state.settings.hypervisor} VM`,
      asNew,
    );
  const hypervisor = domains.hypervisor(known.hypervisor);
  const before = await surveyed(deps, known, (reason) =>
    losses.push(`its present definition in ${hypervisor.kind} is replaced, and cannot be kept: ${reason}`),
  );
  // The power-off would end the obstacle, and the VM would then have other disks than this plan.
  const waiting = isOffState(known.state) ? [] : await domains.disks.waiting(before).catch(() => []);
  if (waiting.length > 0)
    refuse(
      name,
      `it has got the disk ${waiting.join(", ")}, which Sojourn cannot take over while the VM is as it is`,
      `end its block job, or type ${toType`sojourn stop ${name}`}; then run this again`,
    );
  const unkept = unsavedDisks(before);
  if (unkept.length > 0)
    losses.push(
      `what the guest wrote to ${unkept.join(", ")} is not kept, so undoing the restore does not bring it back`,
    );
  const keepsSettings = isPoint || (hypervisor.manager === undefined && isTheirs(hypervisor, before));
  if (keepsSettings) refuseOtherDisks(before, state, isPoint ? undefined : asNew);
  const { config } = keepsSettings
    ? before
    : restoredSettings(state.settings, { name, present: before.config, isClone: false });
  const { memoryBytes } = keepsSettings ? before : state.settings;
  const record: DomainRecord = { ...before, memoryBytes, config, state: "stopped" };
  if (memoryBytes !== before.memoryBytes)
    losses.push(`its memory goes from ${formatSize(before.memoryBytes)} to ${formatSize(memoryBytes)}`);
  if (config !== before.config) losses.push("its settings become those in the backup");

  const vbds = await domains.vbds.vbdsOf(before);
  const displaced = isOffState(known.state) ? undefined : await domains.disks.displacement(known, {});
  if (displaced !== undefined)
    losses.push(`the guest's present disk cannot be kept, because ${displaced.message}`);
  losses.push(...(await lossesOfMissingDisks(deps, { record: before, vbds, state })));
  losses.push(...(await lossesOfOtherData(deps, vbds)));
  const formatOf = (vbd: VbdRecord): string => (qcow2Names(before).includes(vbd.name) ? "qcow2" : "raw");
  const notes: string[] = [];
  const unmounted = new Map<VbdRecord, string | undefined>();
  for (const vbd of vbds) unmounted.set(vbd, await whyUnmounted(deps, before, vbd));
  const untouched = state.vbds.flatMap((saved, index) => {
    const present = saved.isLeftOut && vbds.find(({ name, path }) => name === saved.name && existsSync(path));
    if (!present) return [];
    if (
      formatOf(present) !== saved.format ||
      baseNameOf(before, saved.name) !== baseNameOf(record, saved.name)
    )
      refuse(
        name,
        `the backup has left its disk ${saved.name} out, which had another format or base image then`,
        asNew,
      );
    return { ...saved, index: keepsSettings ? vbds.indexOf(present) : index, path: present.path };
  });
  const isUntouched = ({ name }: { name: string }): boolean => untouched.some((disk) => disk.name === name);
  const disks = state.vbds.flatMap((saved, index) => {
    if (isUntouched(saved)) return [];
    const present = vbds.find((vbd) => vbd.name === saved.name && formatOf(vbd) === saved.format);
    if (present !== undefined)
      return presentDisk(
        deps,
        { record, stamp, notes, unmounted: unmounted.get(present) },
        { ...saved, index, present },
      );
    const isBack = vbds.every((vbd) => vbd.name !== saved.name);
    notes.push(
      isBack
        ? `it gets the disk ${saved.name} back`
        : `${saved.name} gets a new file, because the backup has it as ${saved.format}`,
    );
    return newDisk(deps, { record, stamp }, { ...saved, index });
  });
  if (keepsSettings) disks.sort((one, other) => vbds.indexOf(one.present!) - vbds.indexOf(other.present!));
  const removed = vbds.filter((vbd) => !isUntouched(vbd) && disks.every(({ present }) => present !== vbd));
  for (const vbd of removed.filter((each) => disks.every((disk) => disk.name !== each.name)))
    losses.push(`its disk ${vbd.name} is removed, because the backup does not have it`);

  const former = (await metadata.vbds.list(id)).filter((each) => vbds.every((vbd) => vbd.name !== each.name));
  const returning = former.filter((each) => disks.some((disk) => disk.name === each.name));
  refuseOlderReplicas(name, { vbds, removed, returning });
  for (const { path, present } of disks)
    if (present === undefined && existsSync(path) && removed.every((vbd) => vbd.path !== path))
      refuse(name, `${path} already exists`, "move that file away");
  return {
    record,
    before: { record: before, vbds },
    keepsSettings,
    disks,
    untouched,
    stamp,
    config,
    losses,
    notes,
  };
}

/**
 * Throws RESTORE_REFUSED if the restore would drop the record of an older replica, which may be the last one of its disk.
 * `vbds`: the present disks. `returning`: this host's records of former disks that the VM gets back.
 */
function refuseOlderReplicas(
  name: string,
  { vbds, removed, returning }: Record<"vbds" | "removed" | "returning", readonly VbdRecord[]>,
): void {
  const purge = `${toType`sojourn purge ${name}`} deletes it, with the VM's other left-over files`;
  const inTheWay = (vbd: VbdRecord): string => `an older replica of its disk ${vbd.name} is in the way`;
  for (const vbd of [...removed, ...returning])
    if (vbd.kept !== undefined) refuse(name, inTheWay(vbd), purge);
  for (const vbd of returning) {
    // If the user has deleted the file, a present disk may have got its path since.
    if (existsSync(vbd.path) && vbds.every(({ path }) => path !== vbd.path))
      refuse(name, inTheWay(vbd), `move ${vbd.path} away, and run this again; or ${purge}`);
  }
}

/** Warns about paths that lead to other data now. Refuses none: a replaced or wrecked drive must stay restorable. */
async function lossesOfOtherData({ domains }: PlanDeps, vbds: readonly VbdRecord[]): Promise<string[]> {
  const losses: string[] = [];
  for (const vbd of vbds) {
    // Ignore the error: an unreadable disk is what a restore is for.
    const verdict = await domains.vbds.gate.examine(vbd).catch(() => undefined);
    if (verdict?.foreign !== undefined)
      losses.push(
        `the present data of ${vbd.path}, which may not be its disk ${vbd.name}: ${verdict.foreign}`,
      );
  }
  return losses;
}

/** Warns about disks whose files are gone. They cannot be saved, so a replica may have their only recent copy. */
async function lossesOfMissingDisks(
  { metadata, nameOf }: PlanDeps,
  { record, vbds, state }: { record: DomainRecord; vbds: readonly VbdRecord[]; state: RestoredState },
): Promise<string[]> {
  const missing = vbds.filter(({ path }) => !existsSync(path)).map(({ name }) => name);
  if (missing.length === 0) return [];
  const losses = [
    `the present contents of ${missing.join(", ")} cannot be kept, because this host has no file with them`,
  ];
  for (const { host, point } of await metadata.replications.list(record.id)) {
    if (point !== undefined && point.atMs <= state.atMs) continue;
    const what = point === undefined ? "the replica" : `point ${nameOfPoint(point)}`;
    const hostName = await nameOf(host);
    const backUp = toType`sojourn backup ${record.name} --point ${point === undefined ? "POINT" : nameOfPoint(point)} --to FOLDER`;
    losses.push(
      `${what} on ${hostName} may be the only newer replica of ${missing.join(", ")}, and stays there for a week; to keep it longer, type ${backUp} there`,
    );
  }
  return losses;
}

/**
 * Returns the record with the disks and settings that the VM's manager, such as libvirt, has now. A broken VM must not
 * prevent its own restore: the settings then name the disks that the recorded files lack. The caller holds the VM's lock.
 */
export async function surveyed(
  { domains }: Pick<PlanDeps, "domains">,
  record: DomainRecord,
  onFailure: (reason: string) => void = () => undefined,
): Promise<DomainRecord> {
  if (domains.hypervisor(record.hypervisor).manager === undefined) return record;
  try {
    const present = await domains.surveyToSave(
      await domains.fitIfPossible(await domains.disks.follow(record)),
    );
    const warning = domains.saveWarnings.get(record.id);
    // This host keeps the parts that cannot move, and puts them back. An unsaved disk has a warning of its own.
    const isKept = unsavedParts(present).length + unsavedDisks(present).length > 0;
    if (warning !== undefined && !isKept) onFailure(warning.says);
    return present;
  } catch (error) {
    onFailure(obstacleOf(error).reason);
    const known = await domains.mine(record.id);
    // Ignore the error: while the manager does not answer, the restore is not committed.
    const unrecorded = await domains.disks.unrecorded(known).catch(() => []);
    return { ...known, config: withUnsavedDisks(known.config, unrecorded) };
  }
}

/** Throws RESTORE_REFUSED unless the state has the disks that the VM's settings describe. */
function refuseOtherDisks(record: DomainRecord, state: RestoredState, remedy?: string): void {
  const ours = record.vbds.map(
    ({ name }) => `${name}.${qcow2Names(record).includes(name) ? "qcow2" : "raw"}`,
  );
  const theirs = state.vbds.map(({ name, format }) => `${name}.${format}`);
  const hasSameNames = ours.toSorted().join() === theirs.toSorted().join();
  const rebased = record.vbds.find(
    ({ name }) => baseNameOf(record, name) !== baseNameOf(state.settings, name),
  );
  if (hasSameNames && rebased === undefined) return;
  const backUp = toType`sojourn backup ${record.name} --point ${state.point} --to FOLDER`;
  refuse(
    record.name,
    hasSameNames
      ? `its disk ${rebased!.name} had other backing files at point ${state.point}`
      : `the VM has the disks ${ours.join(", ")}, and point ${state.point} has ${theirs.join(", ")}`,
    remedy ?? `type ${backUp} on the host with the point, and restore from that folder`,
  );
}

type Naming = { record: DomainRecord; stamp: string };

function newDisk(
  { domains, paths }: PlanDeps,
  { record, stamp }: Naming,
  disk: SavedDisk & { index: number },
): PlannedDisk {
  const hypervisor = domains.hypervisor(record.hypervisor);
  const file = newFileOf({ hypervisor, paths }, record, disk.name);
  // The usual path may be taken by a detached disk, or by the backing file of an external snapshot.
  const path = hypervisor.manager === undefined ? file : freePath(file, 1);
  return {
    ...disk,
    staged: `${path}.restore-${stamp}`,
    path,
    place: path,
    isFixed: false,
    present: undefined,
  };
}

function presentDisk(
  deps: PlanDeps,
  { record, stamp, notes, unmounted }: Naming & { notes: string[]; unmounted: string | undefined },
  disk: SavedDisk & { index: number; present: VbdRecord },
): PlannedDisk {
  const { name, format, sizeBytes, present } = disk;
  const { path } = present;
  // Never make a disk smaller: the replicas on other hosts would no longer fit it.
  if (format === "raw" && sizeBytes < present.sizeBytes)
    notes.push(
      `${name} keeps its size of ${formatSize(present.sizeBytes)}; it has zeroes after the ${formatSize(sizeBytes)} that are restored`,
    );
  if (unmounted !== undefined) {
    notes.push(
      `${unmounted}, so ${name} gets a new file; to keep it in ${path}, mount that file system first`,
    );
    return { ...newDisk(deps, { record, stamp }, disk), present };
  }
  const place = existsSync(path) ? realpathSync(path) : path;
  // The VM's own folder is made again if it is gone.
  if (isReplaceable(place) || (!existsSync(place) && dirname(path) === deps.paths.domainFolder(record.id)))
    return { ...disk, staged: `${place}.restore-${stamp}`, path, place, isFixed: false };
  // The disk's device or folder is gone.
  if (!existsSync(place)) {
    notes.push(`${path} is gone, so ${name} gets a new file`);
    return { ...newDisk(deps, { record, stamp }, disk), present };
  }
  if (statSync(place).isBlockDevice() && sizeOfPath(place) < sizeBytes)
    refuse(
      record.name,
      `${name} has ${sizeBytes} bytes in the backup, and ${path} only ${sizeOfPath(place)}`,
      "enlarge that device first",
    );
  const staged = join(deps.paths.domainFolder(record.id), `${name}.restore-${stamp}`);
  return { ...disk, staged, path, place, isFixed: true };
}

/** Whether a new file can be renamed to `place`. */
function isReplaceable(place: string): boolean {
  try {
    accessSync(dirname(place), constants.W_OK);
    const found = statSync(place, { throwIfNoEntry: false });
    if (found === undefined) return !place.startsWith("/dev/");
    // A file on another file system than its folder is a mount point.
    return found.isFile() && found.dev === statSync(dirname(place)).dev;
  } catch {
    return false;
  }
}

function refuse(domain: string, reason: string, remedy: string): never {
  throw new NodeError("RESTORE_REFUSED", { domain, reason, remedy });
}
