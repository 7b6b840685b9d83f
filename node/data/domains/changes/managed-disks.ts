/**
 * Keeps the records of a VM's disks equal to what its manager, such as libvirt, has made of them: a disk was attached,
 * detached or moved, or has got or lost an external snapshot. The VM keeps its id and its generation.
 *
 * Every block of a new or changed disk counts as written, so a copy of that name on another host is compared. The file
 * below an external snapshot becomes a layer, and the overlay becomes the disk. A file that has another name now keeps
 * its first name (renamed-disks.ts).
 */

import { existsSync } from "node:fs";
import { rm } from "node:fs/promises";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { baseNameOf, diskLayersOf, layersOf, withLayers } from "../../../../protocol/layers.ts";
import { VBDS_MAX } from "../../../../protocol/limits.ts";
import { qcow2Names } from "../../../../protocol/qcow2-names.ts";
import { withFirstNames } from "../../../../protocol/renamed-disks.ts";
import { blockCountOf } from "../../../../protocol/units.ts";
import { unsavedDisks } from "../../../../protocol/unsaved-disks.ts";
import { readQcow2Header } from "../../../../storage/blocks/qcow2-header.ts";
import { FdByteFile } from "../../../../storage/files/byte-file.ts";
import { nodeOfPath } from "../../../../storage/files/file-identity.ts";
import { DirtyLog } from "../../../../storage/logs/dirty-log.ts";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import { NodeError } from "../../../errors/errors.ts";
import { isOff } from "../../../hypervisors/hypervisor.ts";
import type { ManagedDisk } from "../../../hypervisors/managed-machines.ts";
import { setAsideFolders } from "../copies/undo-files.ts";
import { displacementsLater, removeNote } from "../disks/guest-files.ts";
import { type HostVbds, type HostVbdsDeps, hypervisorOf } from "../disks/host-vbds.ts";
import { withFormats } from "../disks/qcow2-vbds.ts";
import { rearrangedLog } from "../disks/stored-log.ts";
import { refuseOtherDomains } from "../disks/vbd-users.ts";
import type { HostLocks } from "../host-locks.ts";
import type { Jobs } from "../jobs.ts";
import { type HostLayers, layersIn, type NewOverlay } from "../layers/host-layers.ts";
import { newVbds } from "./new-vbd.ts";

type Deps = HostVbdsDeps & { changed(domain: string): void };

/** The members of `HostDomains` that this class needs. */
type Host = { vbds: HostVbds; layers: HostLayers; locks: HostLocks; jobs: Jobs };

/**
 * How libvirt's disks differ from the records. `other`: disks without a matching record. `former`: records without a
 * matching disk.
 */
type Difference = { other: ManagedDisk[]; former: VbdRecord[] };

const NO_DIFFERENCE: Difference = { other: [], former: [] };

/** `formerName`: set if the VM had this file under another name. */
type NewDisk = { vbd: VbdRecord; isQcow2: boolean; overlays: NewOverlay[]; formerName: string | undefined };

export class ManagedDisks {
  readonly #host: Host;
  readonly #deps: Deps;
  /** By VM: why Sojourn cannot manage a newly attached disk. */
  readonly #leftOut = new Map<string, unknown>();

  constructor(host: Host, deps: Deps) {
    this.#host = host;
    this.#deps = deps;
  }

  /**
   * Returns the VM's record with its present disks. The caller holds the VM's lock. Leaves out a new disk that cannot be
   * taken over, and throws if that holds for a disk that the VM had before. `isHurried`: changes nothing if a backing
   * file would have to be read. After a change, the disks are closed.
   */
  async follow(known: DomainRecord, { isHurried = false } = {}): Promise<DomainRecord> {
    if (this.#host.jobs.isMoving(known.id)) return known;
    const hypervisor = hypervisorOf(this.#deps, known.hypervisor);
    // Change nothing if libvirt does not answer. The callers report that themselves.
    if (hypervisor.manager === undefined || (await hypervisor.status(known.id)).isSilent) return known;
    const { other, former } = await this.#difference(known);
    if (isHurried && other.some(({ path, isQcow2 }) => isQcow2 && headerOf(path)?.backing !== undefined))
      return known;
    this.#leftOut.delete(known.id);
    const disks: NewDisk[] = [];
    for (const disk of other) {
      const before = former.find(({ name }) => name === disk.name);
      const renamed = former.find(({ name, path }) => name !== disk.name && path === disk.path);
      try {
        if (known.vbds.length - former.length + disks.length === VBDS_MAX)
          throw new NodeError("USAGE", { reason: `a VM has at most ${VBDS_MAX} disks` });
        disks.push(await this.#examine(known, disk, { before, renamed }));
      } catch (error) {
        if (before !== undefined) throw error;
        this.#leftOut.set(known.id, error);
      }
    }
    return disks.length + former.length === 0 ? known : this.#change(known, disks, former);
  }

  /**
   * Hashes new backing files, which may take minutes, so that `follow` holds the VM's lock only briefly. Returns whether
   * the VM has other disks than `record` says. Never rejects: `follow` meets the same errors.
   */
  async prepare(record: DomainRecord): Promise<boolean> {
    const { other, former } = await this.#difference(record).catch(() => NO_DIFFERENCE);
    for (const disk of other) await this.#examine(record, disk, {}).catch(() => undefined);
    return changedDisk(record, { other, former }) !== undefined;
  }

  /** Throws the reason if the last `follow` has left a disk out. */
  refuseLeftOut(id: string): void {
    if (this.#leftOut.has(id)) throw this.#leftOut.get(id);
  }

  /** Returns the names of attached disks that `follow` would add, but for an obstacle of another disk. */
  async waiting(record: DomainRecord): Promise<string[]> {
    if (this.#leftOut.has(record.id)) return [];
    return (await this.unrecorded(record)).filter((name) => record.vbds.every((vbd) => vbd.name !== name));
  }

  /** Returns the names of the disks whose current data is not in the files on record. */
  async unrecorded(record: DomainRecord): Promise<string[]> {
    return (await this.#difference(record)).other.map(({ name }) => name);
  }

  /**
   * The first of `HostVbds.displacements` whose file the manager has not given up, as by `virsh blockcopy --pivot`. The
   * records name such a file until the next `follow` succeeds.
   */
  async displacement(record: DomainRecord, status: { isSilent?: boolean }): Promise<NodeError | undefined> {
    const errors = await displacementsLater(this.#host.vbds, record.id);
    // If the manager does not answer, the file may still be in use.
    if (errors.length === 0 || status.isSilent) return errors[0];
    const { other, former } = await this.#difference(record).catch(() => NO_DIFFERENCE);
    return errors.find((error) => {
      const { path } = (error as NodeError<"VBD_REPLACED">).detail;
      const isListed = other.some((disk) => disk.path === path || disk.backing.includes(path));
      return isListed || !former.some((vbd) => vbd.path === path);
    });
  }

  /** Throws if the VM's disks are no longer those of `record`. Call this when a snapshot of them has been taken. */
  async refuseChanged(record: DomainRecord): Promise<void> {
    const difference = await this.#difference(record);
    // Also fail for a disk that was attached just after `follow`, so that the next attempt includes it.
    const missed = this.#leftOut.has(record.id) ? undefined : difference.other[0]?.name;
    const disk = changedDisk(record, difference) ?? missed;
    if (disk !== undefined) throw new Error(`${record.hypervisor} has just changed the disk ${disk}`);
  }

  async #difference(record: DomainRecord): Promise<Difference> {
    const machines = this.#deps.hypervisors.get(record.hypervisor)?.manager?.machines;
    const vbds = machines === undefined ? [] : await this.#host.vbds.vbdsOf(record);
    const disks = await machines?.disksOf(this.#host.vbds.spec(record, vbds));
    if (disks === undefined) return NO_DIFFERENCE;
    const fits = (disk: ManagedDisk, vbd: VbdRecord): boolean =>
      isRecordOf(disk, vbd, record) && !this.#host.layers.hasRewrittenBitmaps(record, vbd);
    return {
      other: disks.filter((disk) => !vbds.some((vbd) => fits(disk, vbd))),
      former: vbds.filter((vbd) => !disks.some((disk) => fits(disk, vbd))),
    };
  }

  /** Makes the disk's new record. Changes nothing. `before` had the disk's name, and `renamed` its file. */
  async #examine(
    record: DomainRecord,
    disk: ManagedDisk,
    { before, renamed }: { before?: VbdRecord | undefined; renamed?: VbdRecord | undefined },
  ): Promise<NewDisk> {
    const { metadata, paths } = this.#deps;
    const { name, path, isQcow2 } = disk;
    await disk.check();
    const overlays = await this.#host.layers.examine(record, isQcow2 ? [disk] : []);
    const facts = { mayBeOpen: true, knowsFormats: true, qcow2: isQcow2 ? [name] : [], overlays };
    const made = await newVbds([{ name, path }], { domain: record.id, paths, ...facts });
    await refuseOtherDomains(metadata, made);
    // Never shrink an image's recorded size, so that its copies on other hosts still match.
    const was = renamed ?? before;
    const roomBytes = isQcow2 && was && qcow2Names(record).includes(was.name) ? was.sizeBytes : 0;
    const sizeBytes = Math.max(made[0]!.sizeBytes, roomBytes);
    const vbd = { ...made[0]!, sizeBytes, ...(before?.kept && { kept: before.kept }) };
    return { vbd, isQcow2, overlays, formerName: renamed?.name };
  }

  /** Each step can be repeated after a crash. */
  async #change(
    known: DomainRecord,
    disks: readonly NewDisk[],
    former: readonly VbdRecord[],
  ): Promise<DomainRecord> {
    const { metadata, paths, log, changed } = this.#deps;
    const { layers, locks } = this.#host;
    const { id } = known;
    const record = await this.#recordWith(known, disks, former);
    await this.#close(known, former);
    const note = (text: string): void => log.info("a backing file has become a layer", { domain: id, text });
    const overlays = disks.flatMap((disk) => disk.overlays);
    const vbds = await layers.takeOver(id, { overlays, vbds: disks.map(({ vbd }) => vbd), note });
    for (const vbd of vbds) await this.#markWritten(record, vbd);
    // Drop the record of a former disk whose file is attached again, or `purge` would delete that file.
    const files = vbds.map(({ path }) => nodeOfPath(path));
    const vbdsRemoved = (await metadata.vbds.list(id))
      .filter(({ name }) => record.vbds.every((vbd) => vbd.name !== name))
      .filter(
        ({ name, path }) => former.some((vbd) => vbd.name === name) || files.includes(nodeOfPath(path)),
      );
    const places = record.vbds.map(({ name }) => (vbds.some((vbd) => vbd.name === name) ? undefined : name));
    const entries = await rearrangedLog(metadata, { before: known, after: record, formerNames: places });
    await locks.newVbds.run(async () => {
      await refuseOtherDomains(metadata, vbds);
      await metadata.journal.commit({ domain: record, vbds, vbdsRemoved, log: { domain: id, entries } });
    });
    const renames = disks.flatMap(({ vbd, formerName }) =>
      formerName ? [[formerName, vbd.name] as const] : [],
    );
    await this.#host.vbds.onRename(id, new Map(renames));
    log.info("a VM has other disks now", { domain: id, vbds: record.vbds });
    changed(id);
    for (const { name } of vbdsRemoved)
      for (const file of [paths.dirtyLog(id, name), paths.sums(id, name)]) await rm(file, { force: true });
    // Points that were set aside here may still need the former layers.
    const keepsLayers = (await setAsideFolders(paths, id)).length > 0;
    await layers
      .letGo(record, { former, keepsLayers })
      .catch((error: unknown) =>
        log.warn("base images that a VM no longer uses could not be deleted", { domain: id, error }),
      );
    return record;
  }

  async #recordWith(
    known: DomainRecord,
    disks: readonly NewDisk[],
    former: readonly VbdRecord[],
  ): Promise<DomainRecord> {
    const manager = hypervisorOf(this.#deps, known.hypervisor).manager!;
    const stays = (name: string): boolean => former.every((vbd) => vbd.name !== name);
    const all = [
      ...withFormats(known, await this.#host.vbds.vbdsOf(known)).filter(({ name }) => stays(name)),
      ...disks.map(({ vbd, isQcow2 }) => ({ ...vbd, isQcow2 })),
    ];
    const order = [...known.vbds, ...all].map(({ name }) => name);
    const vbds = all.toSorted((one, other) => order.indexOf(one.name) - order.indexOf(other.name));
    const settings = await manager.machines.settingsToSave({ ...known, vbds });
    const kept = layersOf(known).filter((layer) => "file" in layer || stays(layer.disk));
    const config = withLayers(settings, [...kept, ...disks.flatMap(({ overlays }) => layersIn(overlays))]);
    const renamed = disks.flatMap(({ vbd, formerName }) =>
      formerName ? [[vbd.name, formerName] as const] : [],
    );
    return {
      ...known,
      config: withFirstNames({ config, vbds }, known, new Map(renamed)),
      memoryBytes: manager.memoryBytesOf(settings) ?? known.memoryBytes,
      vbds: vbds.map(({ name, sizeBytes }) => ({ name, sizeBytes })),
    };
  }

  async #markWritten({ id, generation }: DomainRecord, { name, sizeBytes }: VbdRecord): Promise<void> {
    const path = this.#deps.paths.dirtyLog(id, name);
    await rm(path, { force: true });
    const options = { generation, bootId: this.#host.vbds.bootId, blockCount: blockCountOf(sizeBytes) };
    const log = await DirtyLog.create(FdByteFile.create(path), options, BlockBitmap.full(options.blockCount));
    await log.close({ clean: true });
  }

  async #close(known: DomainRecord, former: readonly VbdRecord[]): Promise<void> {
    const { vbds } = this.#host;
    const hypervisor = hypervisorOf(this.#deps, known.hypervisor);
    // A killed daemon may have left the guest on our NBD exports. Switch it back to its files now, while the old
    // records exist.
    const isOn = !isOff((await hypervisor.status(known.id)).state);
    if (isOn && (await hypervisor.manager!.usesExports(vbds.spec(known, await vbds.vbdsOf(known)))))
      await vbds.leaveExports(
        known,
        former.map(({ path }) => path),
      );
    else await vbds.close(known.id);
    // Delete the note of the guest's files: it may name a former disk that the user has deleted.
    removeNote(this.#deps.paths.guestFiles(known.id));
  }
}

/** Returns the name of a disk that differs from the record. Ignores disks that the record lists as left out. */
function changedDisk(record: DomainRecord, { other, former }: Difference): string | undefined {
  return (former[0] ?? other.find(({ name }) => !unsavedDisks(record).includes(name)))?.name;
}

function isRecordOf(
  { name, path, isQcow2, depth }: ManagedDisk,
  vbd: VbdRecord,
  record: DomainRecord,
): boolean {
  if (name !== vbd.name || path !== vbd.path || isQcow2 !== qcow2Names(record).includes(name)) return false;
  const header = isQcow2 ? headerOf(path) : undefined;
  // Treat a missing or damaged image as unchanged, so that its layers are kept for a restore.
  if (header === undefined) return true;
  const { length } = diskLayersOf(record, name);
  return header.backing === baseNameOf(record, name) && (depth ?? length) === length;
}

function headerOf(path: string): ReturnType<typeof readQcow2Header> {
  return existsSync(path) ? readQcow2Header(path) : undefined;
}
