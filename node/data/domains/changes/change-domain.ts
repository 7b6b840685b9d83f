/**
 * `sojourn set`: changes a VM's name, and while it is off also its memory, processors, disks and network cards. If a
 * part of the request is refused, nothing changes.
 *
 * Copies on other hosts stay as useful as before: a later migration to them sends only what they lack. A copy's disks
 * are found by their names, and a host may still have an old disk of the same name as a new one. So every block of a
 * new disk counts as written in the present generation (the VM's time on this host), and such a copy is compared.
 */

import { copyFile, rm, rmdir } from "node:fs/promises";
import { dirname, join } from "node:path";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { layersOf, type UsedLayer, withLayers } from "../../../../protocol/layers.ts";
import { qcow2Names, withQcow2Names } from "../../../../protocol/qcow2-names.ts";
import { blockCountOf } from "../../../../protocol/units.ts";
import { FdByteFile } from "../../../../storage/files/byte-file.ts";
import { nodeOfPath } from "../../../../storage/files/file-identity.ts";
import { isPresent } from "../../../../storage/files/missing.ts";
import { DirtyLog } from "../../../../storage/logs/dirty-log.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import type { HostPaths } from "../../../config/host-paths.ts";
import type { SetParams } from "../../../contract/api.ts";
import { NodeError, usage } from "../../../errors/errors.ts";
import { type Hypervisor, isOff } from "../../../hypervisors/hypervisor.ts";
import type { ChangedDomain } from "../../../ipc/data-side.ts";
import { formatSize } from "../../../system/sizes.ts";
import { rearrangedLog } from "../disks/stored-log.ts";
import { changeOf, identified } from "../disks/vbd-identity.ts";
import { refuseOtherDomains } from "../disks/vbd-users.ts";
import { isTheirs } from "../guests/boot.ts";
import type { HostDomains } from "../host-domains.ts";
import { layersIn } from "../layers/host-layers.ts";
import { imagesAmong, newVbds, qcow2Among } from "./new-vbd.ts";
import { freePlace, nameAlso, releasedPlace } from "./released-files.ts";
import { enlargeVbds } from "./resize-vbd.ts";
import { sparingConfig } from "./sparing-config.ts";
import { type VbdChanges, vbdChanges } from "./vbd-changes.ts";

export type ChangeDeps = { domains: HostDomains; metadata: Metadata; paths: HostPaths };

/**
 * The caller holds the VM's lock, and no migration needs the VM. Throws DOMAIN_STATE, USAGE, HYPERVISOR_BAD_SPEC, and
 * the errors of `newVbds`.
 */
export async function changeDomain(
  deps: ChangeDeps,
  known: DomainRecord,
  { domain: _, name = known.name, ...machine }: SetParams,
): Promise<ChangedDomain> {
  const { domains } = deps;
  const hypervisor = domains.hypervisor(known.hypervisor);
  const { state, isSilent } = await hypervisor.status(known.id);
  const isOn = !isOff(state) || isSilent === true;
  if (Object.keys(machine).length === 0) {
    const record = { ...known, name };
    if (!isTheirs(hypervisor, known)) await refuseName(deps, record, hypervisor);
    const notes = name === known.name ? [] : await renameGuest(deps, record, { isOn });
    await domains.store({ domain: record });
    return { record, notes };
  }
  if (hypervisor.manager !== undefined) throw usage(hypervisor.manager.howToChange(known));
  if (!isOn && isTheirs(hypervisor, known))
    throw usage(`another program starts ${known.name}, and defines its hardware: change it there`);
  if (isOn) {
    const now = isOff(state) ? "running" : state;
    throw new NodeError("DOMAIN_STATE", { domain: known.name, state: now, wanted: "shutoff" });
  }
  return changeMachine(deps, { record: await closed(deps, known), name, hypervisor, machine });
}

/** Throws HYPERVISOR_BAD_SPEC if the hypervisor could not start a VM of this name. */
async function refuseName(
  { domains }: ChangeDeps,
  record: DomainRecord,
  hypervisor: Hypervisor,
): Promise<void> {
  const kept = (await domains.vbds.vbdsOf(record)).map((vbd) => ({ vbd, name: vbd.name }));
  const changes = { kept, removed: [], grown: [], added: [] };
  configAfter(record, { hypervisor, machine: {}, changes, note: () => undefined });
}

/** Tells the hypervisor of a running VM's new name. Returns a note for the user if that is not possible. */
async function renameGuest(
  { domains }: ChangeDeps,
  record: DomainRecord,
  { isOn }: { isOn: boolean },
): Promise<string[]> {
  const hypervisor = domains.hypervisor(record.hypervisor);
  if (hypervisor.manager !== undefined)
    return [`this is its name in Sojourn only: ${hypervisor.kind} keeps its own`];
  if (!isOn) return [];
  if (hypervisor.rename === undefined)
    return [`the guest's process on this host shows the name ${record.name} from its next start on`];
  await hypervisor.rename(domains.vbds.spec(record, await domains.vbds.vbdsOf(record)));
  return [];
}

/**
 * If the guest has ended by itself, closes its disks and ends its process. Returns the record with the disks' sizes
 * now.
 */
async function closed({ domains }: ChangeDeps, known: DomainRecord): Promise<DomainRecord> {
  if (domains.vbds.attachment(known.id) !== undefined) {
    await domains.closeLeft(known);
    // End the guest's process, which may still have the files open.
    await domains.hypervisor(known.hypervisor).destroy(known.id);
  }
  return domains.fit(known);
}

type Machine = Omit<SetParams, "domain" | "name">;

/** Returns the kernels and CDs that the new settings name again, and that this host has. They replace the layers. */
async function ownFilesIn(
  { config = "" }: Machine,
  { record, hypervisor }: { record: DomainRecord; hypervisor: Hypervisor },
): Promise<string[]> {
  const files: string[] = [];
  for (const layer of layersOf(record)) {
    if (!("file" in layer) || !config.includes(JSON.stringify(layer.file))) continue;
    if (await hypervisor.files?.hasOwn(record.config, layer.file)) files.push(layer.file);
  }
  return files;
}

async function changeMachine(
  deps: ChangeDeps,
  {
    record,
    name,
    hypervisor,
    machine,
  }: { record: DomainRecord; name: string; hypervisor: Hypervisor; machine: Machine },
): Promise<ChangedDomain> {
  const { domains, metadata, paths } = deps;
  const { id } = record;
  const { memoryBytes = record.memoryBytes } = machine;
  const vbds = await domains.vbds.vbdsOf(record);
  const known = await metadata.vbds.list(id);
  const changes = vbdChanges(
    { id, name: record.name, vbds, known, paths, qcow2: qcow2Names(record) },
    machine,
  );
  const notes: string[] = [];
  const note = (text: string): void => void notes.push(text);
  const qcow2 = [
    ...changes.kept.filter(({ vbd }) => qcow2Names(record).includes(vbd.name)).map((kept) => kept.name),
    ...(await qcow2Among(changes.added, { hypervisor, config: record.config })),
  ];
  const settings = configAfter({ ...record, name, memoryBytes }, { hypervisor, machine, changes, note });
  const overlays = await domains.layers.examine(record, imagesAmong(changes.added, qcow2));
  const renewed = await ownFilesIn(machine, { record, hypervisor });
  const layers = layersOf(record).flatMap((layer): UsedLayer[] => {
    if ("file" in layer) return renewed.includes(layer.file) ? [] : [layer];
    return changes.kept.flatMap((kept) =>
      kept.vbd.name === layer.disk ? { ...layer, disk: kept.name } : [],
    );
  });
  const config = withLayers(withQcow2Names(settings, qcow2), [...layers, ...layersIn(overlays)]);
  hypervisor.check({ memoryBytes, config });
  const { after, removed } = await storeNew(deps, id, changes, async () => {
    const made = await newVbds(changes.added, { domain: id, paths, mayBeOpen: false, qcow2, overlays, note });
    refuseSameFile(vbds, made);
    // Do this for one VM at a time: two could want the same file.
    return domains.locks.newVbds.run(async () => {
      await refuseOtherDomains(metadata, made);
      await domains.vbds.changeEnded(record, () => enlargeVbds(metadata, changes.grown));
      const next = { ...(await domains.fit(record)), name, memoryBytes, config };
      const taken = await domains.layers.takeOver(id, { overlays, vbds: made, note });
      return storeVbds(deps, next, { changes, made: taken });
    });
  });
  for (const vbd of removed) {
    const isOurs = vbd.path !== vbds.find((each) => each.name === vbd.name)?.path;
    const mayDelete = machine.deletesFiles === true && isOurs;
    const isDeleted = mayDelete && (await domains.vbds.gate.removeStates(id, [vbd.path]));
    if (!isDeleted) (await domains.layers.release(record, [vbd], { isAll: false })).forEach(note);
    // Remove the folder only if nothing else is in it.
    if (isDeleted) await rmdir(dirname(vbd.path)).catch(() => undefined);
    note(
      isDeleted ? `deleted disk ${vbd.name}` : `disk ${vbd.name} is removed; its data stays in ${vbd.path}`,
    );
  }
  const copies = (await metadata.replicas.list(id)).filter((copy) => copy.generation > 0);
  if (copies.length > 0) copyNotes(changes).forEach(note);
  return { record: after, notes };
}

/** Tells the user how the copies on other hosts differ now: they still have the disks as they were. */
function copyNotes({ kept, removed }: VbdChanges): string[] {
  const renamed = kept.filter(({ vbd, name }) => vbd.name !== name);
  return [
    ...renamed.map(({ vbd, name }) => {
      return `replicas on other hosts have disk ${name} under its old name, ${vbd.name}: the next migration to each of them sends the whole disk`;
    }),
    ...removed.map(({ name, sizeBytes }) => {
      return `other hosts keep their replicas of disk ${name}: a new disk of that name needs at least ${formatSize(sizeBytes)}, or they refuse it`;
    }),
  ];
}

/** Runs `store`. If it fails, deletes the files that it has created for new disks. */
async function storeNew<T>(
  { metadata, paths }: ChangeDeps,
  id: string,
  { added }: VbdChanges,
  store: () => Promise<T>,
): Promise<T> {
  try {
    return await store();
  } catch (error) {
    const stored = await metadata.vbds.list(id);
    for (const { name, path } of added) {
      const isOurs = path === undefined && !stored.some((vbd) => vbd.name === name);
      if (isOurs) await rm(paths.vbdFile(id, name), { force: true });
    }
    throw error;
  }
}

/** Returns the VM's settings after the change. Throws HYPERVISOR_BAD_SPEC. */
function configAfter(
  { id, name, memoryBytes, config, vbds: before }: DomainRecord,
  {
    hypervisor,
    machine: { cpus, nics = [], removedNics = [], config: settings },
    changes: { kept, added },
    note,
  }: {
    hypervisor: Hypervisor;
    machine: Machine;
    changes: VbdChanges;
    note(text: string): void;
  },
): string {
  const vbds = [...kept, ...added].map((vbd) => {
    return { name: vbd.name, sizeBytes: 0, socketPath: "", exportName: "" };
  });
  const changed = hypervisor.changeSettings(
    { id, name, memoryBytes, config, vbds },
    {
      nics,
      removedNics,
      formerVbds: [...kept.map(({ vbd }) => vbd.name), ...added.map(() => undefined)],
      vbdsBefore: before.map((vbd) => vbd.name),
      ...(cpus !== undefined && { cpus }),
      ...(settings !== undefined && { settings }),
    },
  );
  changed.notes.forEach(note);
  return sparingConfig({ vbds: added, config: changed.config }, { hypervisor, note });
}

function refuseSameFile(vbds: readonly VbdRecord[], made: readonly VbdRecord[]): void {
  for (const { name, path } of made) {
    const twin = vbds.find((vbd) => nodeOfPath(vbd.path) === nodeOfPath(path));
    if (twin !== undefined) throw usage(`disks ${twin.name} and ${name} would both be ${path}`);
  }
}

/**
 * Stores the VM's new list of disks and its other changes in one batch. Returns the VM's record, and the removed disks
 * with the new paths of their files.
 */
async function storeVbds(
  deps: ChangeDeps,
  record: DomainRecord,
  { changes, made }: { changes: VbdChanges; made: readonly VbdRecord[] },
): Promise<{ after: DomainRecord; removed: readonly VbdRecord[] }> {
  const { domains, metadata, paths } = deps;
  const { id, generation } = record;
  const removed: VbdRecord[] = [];
  for (const vbd of changes.removed)
    removed.push(await moveFile(deps, vbd, releasedPlace(vbd, { paths, record })));
  const renamed: VbdRecord[] = [];
  const former: VbdRecord[] = [];
  for (const { vbd, name } of changes.kept) {
    if (vbd.name === name) continue;
    former.push(vbd);
    renamed.push({ ...(await renamedFile(deps, vbd, name)), name });
  }
  for (const { name, sizeBytes } of made) {
    const path = paths.dirtyLog(id, name);
    // Delete any log of written blocks that an earlier disk of this name has left.
    await rm(path, { force: true });
    const blockCount = blockCountOf(sizeBytes);
    const options = { generation, bootId: domains.vbds.bootId, blockCount };
    const log = await DirtyLog.create(FdByteFile.create(path), options, BlockBitmap.full(blockCount));
    await log.close({ clean: true });
  }
  const after = { ...record, vbds: vbdsAfter(record, { changes, made }) };
  const formerNames = changes.kept.map(({ vbd }) => vbd.name);
  await domains.store({
    domain: after,
    vbds: [...renamed, ...made],
    vbdsRemoved: [...removed, ...former],
    sums: await domains.vbds.sums.carried(
      id,
      new Map(former.map(({ name }, index) => [name, renamed[index]!])),
    ),
    log: { domain: id, entries: await rearrangedLog(metadata, { before: record, after, formerNames }) },
  });
  await domains.vbds.onRename(id, new Map(former.map(({ name }, index) => [name, renamed[index]!.name])));
  for (const { name } of [...removed, ...former])
    for (const file of [paths.dirtyLog(id, name), paths.sums(id, name)]) await rm(file, { force: true });
  return { after, removed };
}

function vbdsAfter(
  { vbds }: DomainRecord,
  { changes: { kept }, made }: { changes: VbdChanges; made: readonly VbdRecord[] },
): DomainRecord["vbds"] {
  const left = kept.map(({ vbd, name }) => {
    return { name, sizeBytes: vbds.find((each) => each.name === vbd.name)!.sizeBytes };
  });
  return [...left, ...made.map(({ name, sizeBytes }) => ({ name, sizeBytes }))];
}

/**
 * Moves the file of a renamed disk, because a later disk with the old name would get the same path. Copies its log of
 * written blocks to the new name.
 */
async function renamedFile(deps: ChangeDeps, vbd: VbdRecord, name: string): Promise<VbdRecord> {
  const { paths } = deps;
  const folder = paths.domainFolder(vbd.domain);
  const isOurs = dirname(vbd.path) === folder;
  // Files of new and arriving disks end in `.raw` or `.qcow2`, so they never collide with a `.disk` file.
  const place = isOurs ? freePlace(join(folder, name), ".disk", vbd.path) : vbd.path;
  const moved = await moveFile(deps, vbd, place);
  const log = paths.dirtyLog(vbd.domain, vbd.name);
  if (isPresent(log)) await copyFile(log, paths.dirtyLog(vbd.domain, name));
  return moved;
}

/** Moves the disk's file, and returns its new record. At each moment, the stored record names an existing file. */
async function moveFile({ metadata }: ChangeDeps, vbd: VbdRecord, to: string): Promise<VbdRecord> {
  if (vbd.path === to) return vbd;
  const isKnown = vbd.identity !== undefined && (await changeOf(vbd)) === undefined;
  await nameAlso(vbd.path, to);
  const moved = { ...vbd, path: to };
  await metadata.journal.commit({ vbds: [moved] });
  await rm(vbd.path);
  return isKnown ? identified(moved) : moved;
}
