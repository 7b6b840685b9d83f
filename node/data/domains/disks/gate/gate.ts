/**
 * The one place that lets a stored disk or copy be overwritten, renamed or deleted (architecture.md rule 11). It asks two
 * questions each time, and an error means no:
 *
 * 1. Is it still the same file or device? In the data folder, its name suffices. Elsewhere, see `same-file.ts`.
 * 2. Does anything else use it? See `file-users.ts`.
 */

import { randomInt } from "node:crypto";
import { rename, rm, stat } from "node:fs/promises";
import { dirname } from "node:path";
import { toType } from "../../../../../protocol/command-text.ts";
import { messageOf, quietly } from "../../../../../protocol/errors.ts";
import { FileBlockStore } from "../../../../../storage/blocks/file-block-store.ts";
import { syncDirectoryOf } from "../../../../../storage/files/byte-file.ts";
import type { FileIdentity } from "../../../../../storage/files/file-identity.ts";
import { hangs } from "../../../../../storage/files/hanging-disks.ts";
import { fileIdOf } from "../../../../../storage/files/held-file.ts";
import { isMissing, isPresent, unlessMissing } from "../../../../../storage/files/missing.ts";
import { WritableFile } from "../../../../../storage/files/writable-file.ts";
import type { OpenUndoLogs } from "../../../../../storage/logs/open-undo-logs.ts";
import { ownCopy } from "../../../../../storage/metadata/own-copy.ts";
import type { DomainRecord, VbdRecord } from "../../../../../storage/metadata/records.ts";
import { KeyedLock } from "../../../../../storage/queues.ts";
import { SUM_UNKNOWN } from "../../../../../storage/sums/block-sum.ts";
import { SAMPLES_MAX, type Sample } from "../../../../../storage/sums/samples.ts";
import { NodeError } from "../../../../errors/errors.ts";
import { allowWritesAt } from "../../../../hypervisors/read-only-volumes.ts";
import type { DataDeps } from "../../../deps.ts";
import type { HostSums } from "../host-sums.ts";
import { refuseOpenElsewhere } from "../vbd-users.ts";
import { FileMounts } from "./file-mounts.ts";
import { type FileNote, FileNotes } from "./file-notes.ts";
import { refuseUsed, type UsersDeps } from "./file-users.ts";
import { type Copy, isInDataFolder, isOwnFile, storeOf, volumeNameOf } from "./own-copies.ts";
import {
  compareWithIdentity,
  compareWithNote,
  compareWithSums,
  type History,
  isAsNoted,
  NO_WRITES,
  noteOf,
  stampOf,
  type Verdict,
} from "./same-file.ts";

export type GateDeps = DataDeps<"self" | "hostName" | "metadata" | "paths" | "clock" | "log"> &
  Pick<UsersDeps, "hypervisors"> & { undoLogs: OpenUndoLogs; sums: Pick<HostSums, "read"> };

/** A disk's record, or as much of one as is known of a left-over file. */
export type StoredDisk = Copy & Pick<VbdRecord, "identity">;

/** For the dependencies of code that needs no more of `HostDomains` than its gate. */
export type WithGate = { domains: { vbds: { gate: Gate } } };

type ForeignPath = { disk: string; path: string; reason: string; isForgotten: boolean };

export type OpenOptions = {
  /**
   * The second question was answered for this state of the replica, as for the last point. It is then asked in full only
   * if the file has changed.
   */
  isRoutine?: boolean;
  /** The caller repairs damage. A file outside the data folder is refused if it differs more than damage explains. */
  isMend?: boolean;
  /** A file that the caller copies onto the disk. An interrupted attempt may have written a part of it. */
  source?: string;
};

/** How often the notes of files that are being written are renewed, so that they still fit after a crash. */
const RENEW_EVERY_MS = 5 * 60_000;
/** How long `foreignPaths` names a path after it was forgotten. */
const FORGOTTEN_SHOWN_MS = 7 * 24 * 3_600_000;

export class Gate {
  readonly #deps: GateDeps;
  readonly #notes: FileNotes;
  readonly #mounts: FileMounts;
  readonly #locks = new KeyedLock();
  /** By path: the files outside the data folder that this process or its guests write to, each with its `fileIdOf`. */
  readonly #inUse = new Map<string, { domain: string; id: string }>();
  #renewing: NodeJS.Timeout | undefined;

  constructor(deps: GateDeps) {
    this.#deps = deps;
    this.#notes = new FileNotes(deps.paths, deps.log);
    this.#mounts = new FileMounts(deps.paths, this.#notes);
  }

  // The next methods only ask.

  /** Answers the first question. A missing file is not foreign. Throws FILE_UNUSABLE if the file cannot be read. */
  examine(disk: StoredDisk): Promise<Verdict> {
    return this.#examine(disk, disk.path);
  }

  /** Throws FILE_UNUSABLE if the disk's path leads to other data, or cannot be read. */
  async refuseForeign(disk: StoredDisk): Promise<Verdict> {
    const verdict = await this.examine(disk);
    if (verdict.foreign !== undefined) throw await this.#refusal(disk, verdict.foreign);
    return verdict;
  }

  /**
   * Call this before the disks of a VM that is off are copied. A user may replace a file. But a device's name can lead to
   * other data after any reboot, and that must not replace the VM's replicas and backups.
   */
  async refuseForeignDevices(disks: readonly StoredDisk[]): Promise<void> {
    for (const disk of await devicesAmong(disks)) await this.refuseForeign(disk);
  }

  /**
   * Like `refuseForeignDevices`, before a boot or a growth that no operator has asked for. Lets a device pass that its
   * own guest may have rewritten: a VM must come back after a power cut.
   */
  async refuseOtherDevices(disks: readonly StoredDisk[]): Promise<void> {
    for (const disk of await devicesAmong(disks)) {
      const { foreign, mayBeOwnWrites } = await this.examine(disk);
      if (foreign !== undefined && !mayBeOwnWrites) throw await this.#refusal(disk, foreign);
    }
  }

  /** Call this before a missing copy counts as deleted. Throws FILE_UNUSABLE if its file system is not mounted. */
  async refuseUnmounted(copies: readonly Copy[]): Promise<void> {
    for (const copy of copies) {
      const mount = await this.#mounts.missingFor(copy);
      if (mount === undefined) continue;
      const { domain, path } = copy;
      const { hostName } = this.#deps;
      const purge = toType`sojourn destroy ${domain} --purge`;
      const remedy = `mount it; if it is gone for good, remove any line for it from /etc/fstab, and let ${purge} on ${hostName} drop the VM's replica and recovery points there`;
      throw new NodeError("FILE_UNUSABLE", {
        path,
        reason: `${mount} is not mounted on ${hostName}`,
        remedy,
      });
    }
  }

  /** Answers the second question: throws VBD_BUSY if anything else uses the file. */
  async refuseUsed(disk: Copy, { isLeftOver = false } = {}): Promise<void> {
    if (isPresent(disk.path))
      await refuseUsed(this.#deps, disk, { title: await this.#titleOf(disk), isLeftOver });
  }

  /** True if the path is one that Sojourn chooses. `remove` deletes no other file. */
  isOwn(disk: Copy): boolean {
    return isOwnFile(this.#deps, disk);
  }

  /**
   * Returns the paths of the VM's replica that lead to other data, or did when they were forgotten. Leaves out live
   * disks, which their user may replace.
   */
  foreignPaths({ id, owner }: Pick<DomainRecord, "id" | "owner">): ForeignPath[] {
    const sinceMs = this.#deps.clock.wallMs() - FORGOTTEN_SHOWN_MS;
    // `status` must not fail for unreadable notes. The next write reports them.
    return Object.entries(quietly(() => this.#notes.of(id).lost) ?? {})
      .filter(([, { forgottenAtMs }]) =>
        forgottenAtMs === undefined ? owner !== this.#deps.self : forgottenAtMs > sinceMs,
      )
      .map(([path, { disk, reason, forgottenAtMs }]) => ({
        disk,
        path,
        reason,
        isForgotten: forgottenAtMs !== undefined,
      }));
  }

  // The next methods write, rename and delete.

  /**
   * Returns a handle for writing to each disk, which the caller closes. Call `settle` after the writes. Throws
   * FILE_UNUSABLE, VBD_BUSY, STORAGE_NOT_FOUND or HYPERVISOR_PROCESS_FAILED, and then holds no file.
   */
  async open(disks: readonly StoredDisk[], options: OpenOptions = {}): Promise<WritableFile[]> {
    const files: WritableFile[] = [];
    try {
      for (const disk of disks) {
        // Hold the file first, so that the examined file is the one that changes.
        files.push(new WritableFile(disk.path));
        await this.#admit(disk, files.at(-1)!, options);
        await this.#noteMount(disk);
      }
    } catch (error) {
      for (const file of files) file.close();
      throw error;
    }
    for (const [index, disk] of disks.entries()) this.#markUsed(disk, files[index]!.link);
    return files;
  }

  /** Runs `work` between `open` and `settle`. */
  async writing<T>(
    disk: StoredDisk,
    work: (held: WritableFile) => Promise<T>,
    options?: OpenOptions,
  ): Promise<T> {
    const [held] = await this.open([disk], options);
    try {
      return await work(held!);
    } finally {
      await this.settle(disk.domain, disk.path).finally(() => held!.close());
    }
  }

  /** Creates a copy that reads as zeroes. Store its record first: a volume without a record is never used or deleted. */
  async create(copy: Copy & { sizeBytes: number }): Promise<void> {
    const { domain, path, sizeBytes } = copy;
    const store = storeOf(this.#deps.hypervisors.values(), copy);
    // An inactive volume must keep its note, or it counts as foreign when it is active again.
    await store?.refuseInactive(volumeNameOf(copy));
    await this.refuseUnmounted([copy]);
    if (store === undefined && (await stat(dirname(path)).catch(unlessMissing)) === undefined) {
      const remedy = `mount or create ${dirname(path)} on ${this.#deps.hostName}`;
      throw new NodeError("FILE_UNUSABLE", { path, reason: "its folder does not exist", remedy });
    }
    const former = isInDataFolder(this.#deps.paths, copy) ? undefined : this.#notes.of(domain).files[path];
    await this.expect(copy);
    try {
      if (store === undefined) await FileBlockStore.create(path, { sizeBytes }).close();
      else await store.create(volumeNameOf(copy), sizeBytes);
    } catch (error) {
      // The former file may come back, and only its note identifies it.
      if (former !== undefined)
        await this.#store(domain, path, former).catch((cause: unknown) => this.#warnUnnoted(copy, cause));
      throw error;
    }
    await this.accept([copy]);
  }

  /**
   * Deletes a file or volume that Sojourn has created, if it passes both questions. Returns false if it stays.
   * `isLeftOver`: see `UseOptions`. `isOwn`: the caller knows that Sojourn has created it, though its path does not say so.
   * Throws HYPERVISOR_PROCESS_FAILED if a volume is inactive or has snapshots. The caller then keeps its record.
   */
  async remove(disk: StoredDisk, { isLeftOver = false, isOwn = this.isOwn(disk) } = {}): Promise<boolean> {
    if (!isOwn) return isMissing(disk.path);
    const store = storeOf(this.#deps.hypervisors.values(), disk);
    // Both questions pass if the path is missing, but the store deletes a volume by its name.
    await store?.refuseInactive(volumeNameOf(disk));
    const isFree = await this.#isFree(disk, async () => {
      await this.refuseForeign(disk);
      await this.#refuseWrittenCopy(disk);
      await this.refuseUsed(disk, { isLeftOver });
    });
    if (!isFree) return false;
    if (store === undefined) await rm(disk.path, { force: true });
    else await store.remove(volumeNameOf(disk));
    // The record may stay, and a later file of this name may be another host's. A full file system must not fail this.
    await this.expect(disk).catch((error: unknown) => this.#warnUnnoted(disk, error));
    return true;
  }

  /**
   * Deletes files that are no disks, but hold a state of one, such as those that a restore has replaced. Their names
   * must prove that they are this host's. Deletes none, and returns false, if one is in use.
   */
  async removeStates(domain: string, paths: readonly string[]): Promise<boolean> {
    for (const path of paths) {
      const file = { domain, name: "", path };
      // Deleting one of several names destroys nothing.
      const refuse = async (): Promise<unknown> =>
        isPresent(path) && (await stat(path)).nlink === 1 && this.refuseUsed(file, { isLeftOver: true });
      if (!(await this.#isFree(file, refuse))) return false;
    }
    for (const path of paths) await rm(path, { force: true });
    return true;
  }

  /** Gives the disk's file another name. Returns false, and does nothing, if the path leads to other data. */
  async rename(disk: StoredDisk, to: string): Promise<boolean> {
    if (!(await this.#isFree(disk, () => this.refuseForeign(disk)))) return false;
    await rename(disk.path, to);
    for (const path of [to, disk.path]) syncDirectoryOf(path);
    await this.accept([{ ...disk, path: to }]);
    return true;
  }

  // The next methods keep the notes by which files outside the data folder are recognised.

  /** Call this when a guest runs on the disks. Whatever their files hold is the VM's from now on. Never rejects. */
  async use(disks: readonly (Copy & { link?: string })[]): Promise<void> {
    for (const disk of disks) this.#markUsed(disk, disk.link ?? disk.path);
    for (const { path } of disks) await this.#renew(path);
    for (const disk of disks) await this.#noteMount(disk);
  }

  /** Like `use`, for files that nothing writes to, such as restored ones. */
  async accept(disks: readonly Copy[]): Promise<void> {
    await this.use(disks);
    for (const { path } of disks) this.#inUse.delete(path);
  }

  /** Call this when the writes after `open` or `use` have ended: to all files of the VM, or to one. Never rejects. */
  async settle(domain: string, only?: string): Promise<void> {
    for (const [path, used] of [...this.#inUse]) {
      if (used.domain !== domain || path !== (only ?? path)) continue;
      await this.#renew(path);
      if (this.#inUse.get(path) === used) this.#inUse.delete(path);
    }
  }

  /** Notes that a record names a file that this host has yet to create. */
  async expect({ domain, path }: Copy): Promise<void> {
    if (!isInDataFolder(this.#deps.paths, { domain, path }))
      await this.#store(domain, path, { kind: "expected" });
  }

  /** Call this when the disk's record no longer names the path, because that leads to other data. */
  async forgetPath({ domain, name: disk, path }: Copy, reason: string): Promise<void> {
    const { clock, log } = this.#deps;
    log.warn("a path no longer leads to a VM's disk, and is forgotten", { domain, disk, path, reason });
    await this.#notes.change(domain, ({ lost }) => {
      lost[path] = { disk, reason, forgottenAtMs: clock.wallMs() };
    });
  }

  /** Call this when this host has no record of the VM's disks any more. */
  forgetDomain(domain: string): Promise<void> {
    for (const [path, used] of this.#inUse) if (used.domain === domain) this.#inUse.delete(path);
    this.#mounts.forget(domain);
    return this.#notes.remove(domain);
  }

  async #admit(
    disk: StoredDisk,
    held: WritableFile,
    { isRoutine, isMend, source }: OpenOptions,
  ): Promise<void> {
    const { domain, path } = disk;
    if (isInDataFolder(this.#deps.paths, { domain, path }))
      return isRoutine ? undefined : this.refuseUsed(disk);
    const { foreign, isWritten } = await this.#examine(disk, held.link, source);
    if (foreign !== undefined) throw await this.#refusal(disk, foreign);
    if (isMend && isWritten) throw await this.#refusal(disk, "another program has written to it");
    const note = this.#notes.of(domain).files[path];
    const isUnchanged = note?.kind === "seen" && note.stamp === (await stampOf(held.link));
    if (isRoutine && isUnchanged) await refuseOpenElsewhere(path, { vbd: await this.#titleOf(disk) });
    else await this.refuseUsed(disk);
    await allowWritesAt(held.link);
    // A rollback empties the undo log, which alone explains why these samples differ.
    const logged = (await this.#historyOf(disk)).writes;
    if (note?.kind === "seen" && logged !== "unknown" && note.samples.some(([block]) => logged.has(block)))
      await this.#store(domain, path, {
        ...note,
        samples: note.samples.filter(([block]) => !logged.has(block)),
      });
  }

  /** `way`: a path that leads to the disk's file. */
  async #examine(disk: StoredDisk, way: string, source?: string): Promise<Verdict> {
    const { domain, name, path } = disk;
    if (isInDataFolder(this.#deps.paths, { domain, path })) return {};
    // While this host writes to the file, its note is behind.
    if (this.#inUse.has(path) && this.#inUse.get(path)?.id === fileIdOf(way)) return {};
    const verdict = await this.#locks
      .run(path, async (): Promise<Verdict> => (isPresent(way) ? this.#compare(disk, way, source) : {}))
      .catch((cause: unknown) => {
        const reason = `it cannot be examined (${messageOf(cause)}), so Sojourn leaves it alone`;
        const remedy = `make it readable; if it is a replica on a failed drive, ${toType`sojourn destroy ${domain} --purge`} on ${this.#deps.hostName} forgets it`;
        throw new NodeError("FILE_UNUSABLE", { path, reason, remedy }, { cause });
      });
    const { foreign: reason } = verdict;
    const known = this.#notes.of(domain).lost[path];
    if (known?.forgottenAtMs === undefined && known?.reason !== reason)
      await this.#notes
        .change(domain, ({ lost }) => {
          if (reason === undefined) delete lost[path];
          else lost[path] = { disk: name, reason };
        })
        .catch((error: unknown) => this.#warnUnnoted(disk, error));
    return verdict;
  }

  async #compare(disk: StoredDisk, way: string, source: string | undefined): Promise<Verdict> {
    const { domain, path } = disk;
    const note = this.#notes.of(domain).files[path];
    if (note?.kind === "expected") return { foreign: "another host or program has created it" };
    const history =
      source === undefined ? await this.#historyOf(disk) : { writes: NO_WRITES, identity: undefined, source };
    if (note?.kind === "seen") return compareWithNote(way, note, history);
    // An earlier version has stored this copy.
    const identity = (note?.identity as FileIdentity | undefined) ?? history.identity;
    if (identity === undefined && this.isOwn(disk)) return {};
    const verdict =
      identity === undefined
        ? await compareWithSums(way, await this.#storedSamples(disk))
        : await compareWithIdentity(way, identity);
    // Keep the evidence: the record loses its identity when the disk is opened.
    const recorded = identity && ({ kind: "recorded", identity } as unknown as FileNote);
    const next = verdict.foreign === undefined && !verdict.isWritten ? await noteOf(way) : recorded;
    if (next !== undefined)
      await this.#store(domain, path, next).catch((error: unknown) => this.#warnUnnoted(disk, error));
    return verdict;
  }

  /** Returns what this host's records say of its own writes to the disk. */
  async #historyOf(disk: StoredDisk): Promise<History> {
    const { domain, name, identity } = disk;
    const { paths, undoLogs } = this.#deps;
    const { point, disks } = await ownCopy(this.#deps, domain);
    const own = disks.find(({ vbd }) => vbd.name === name && vbd.path === disk.path);
    const arriving = own && point?.arriving;
    const closed = (arriving === undefined ? identity : own?.closed.identity) as FileIdentity | undefined;
    const otherwise: History = { writes: closed === undefined ? "unknown" : NO_WRITES, identity: closed };
    if (arriving === undefined) return otherwise;
    const log = paths.undoLog(domain, name, arriving.undo);
    if (!isPresent(log)) return otherwise;
    // A damaged log tells nothing. Its readers report the damage.
    const blocks = await undoLogs
      .with(log, own!.vbd.sizeBytes, async (undo) => undo.blocks)
      .catch(() => undefined);
    return { ...otherwise, ...(blocks && { writes: blocks }) };
  }

  /** False for an older file of the disk, such as one that was set aside. */
  async #isRecorded({ domain, name, path }: Copy): Promise<boolean> {
    return (await this.#deps.metadata.vbds.get(domain, name))?.path === path;
  }

  /** Returns samples of a replica's stored checksums. A live disk's are outdated. */
  async #storedSamples(disk: Copy): Promise<Sample[]> {
    const { domain, name } = disk;
    if (!(await this.#isRecorded(disk))) return [];
    const { metadata, self, sums: all } = this.#deps;
    const record = await metadata.domains.get(domain);
    if (record?.owner === self || !record?.vbds.some((vbd) => vbd.name === name)) return [];
    const sums = await all.read(domain, name);
    try {
      const blocks = [0, ...Array.from({ length: 4 * SAMPLES_MAX }, () => randomInt(sums.blockCount))];
      return blocks
        .map((start): Sample => [start, sums.get({ start, count: 1 })[0]!])
        .filter(([, sum]) => sum !== SUM_UNKNOWN);
    } finally {
      await sums.close();
    }
  }

  /** Throws if another program has written to a closed replica. In a shared folder, that may be another host's guest. */
  async #refuseWrittenCopy(disk: StoredDisk): Promise<void> {
    const { metadata, paths, self } = this.#deps;
    if (isInDataFolder(paths, disk) || !isPresent(disk.path)) return;
    const { identity } = await this.#historyOf(disk);
    const info = await stat(disk.path, { bigint: true });
    if (identity === undefined || !info.isFile() || String(info.mtimeNs) === identity.mtimeNs) return;
    if ((await metadata.domains.get(disk.domain))?.owner !== self)
      throw new Error("another program or host has written to it");
  }

  /** Returns false, and logs why, if `refuse` throws. */
  async #isFree({ domain, path }: Copy, refuse: () => Promise<unknown>): Promise<boolean> {
    try {
      await refuse();
      return true;
    } catch (error) {
      this.#deps.log.warn("a file stays as it is", { domain, path, reason: messageOf(error) });
      return false;
    }
  }

  #markUsed({ domain, path }: Copy, way: string): void {
    if (isInDataFolder(this.#deps.paths, { domain, path })) return;
    const id = fileIdOf(way);
    if (id === undefined) return;
    this.#inUse.set(path, { domain, id });
    this.#renewing ??= setInterval(async () => {
      for (const used of [...this.#inUse.keys()])
        if (!(await hangs(used, { reads: true }))) await this.#renew(used);
    }, RENEW_EVERY_MS).unref();
  }

  /** Takes a new note of a file in use, unless another file has taken its place. */
  #renew(path: string): Promise<void> {
    return this.#locks.run(path, async () => {
      const used = this.#inUse.get(path);
      if (used === undefined || used.id !== fileIdOf(path)) return;
      const { domain } = used;
      try {
        const before = this.#notes.of(domain).files[path];
        if (before?.kind === "seen" && (await isAsNoted(path, before))) return;
        await this.#store(domain, path, await noteOf(path, before?.kind === "seen" ? before.samples : []));
      } catch (error) {
        this.#warnUnnoted({ domain, path }, error);
      }
    });
  }

  #noteMount(copy: Copy): Promise<void> {
    return this.#mounts.note(copy).catch((error: unknown) => this.#warnUnnoted(copy, error));
  }

  #store(domain: string, path: string, note: FileNote): Promise<void> {
    return this.#notes.change(domain, ({ files, lost }) => {
      files[path] = note;
      if (note.kind !== "recorded") delete lost[path];
    });
  }

  #warnUnnoted({ domain, path }: Omit<Copy, "name">, error: unknown): void {
    this.#deps.log.warn("the note of a disk's file could not be renewed", {
      domain,
      path,
      reason: messageOf(error),
    });
  }

  async #refusal({ domain, name, path }: Copy, why: string): Promise<NodeError> {
    const { metadata, hostName, self } = this.#deps;
    const record = await metadata.domains.get(domain);
    const vm = record?.name ?? domain;
    const reason = `it was the disk ${name} of ${vm} on ${hostName}, but ${why}, so Sojourn leaves it alone`;
    const otherwise =
      record?.owner === self
        ? `${toType`sojourn start ${vm}`} accepts it as it is`
        : `the next recovery point or migration to ${hostName} makes a new replica`;
    const remedy = `if the disk has only changed its name, let this path lead to it again; otherwise ${otherwise}`;
    return new NodeError("FILE_UNUSABLE", { path, reason, remedy });
  }

  async #titleOf({ domain, name, path }: Copy): Promise<string> {
    const { metadata, hostName } = this.#deps;
    return `${(await metadata.domains.get(domain))?.name ?? domain}/${name} (${path} on ${hostName})`;
  }
}

async function devicesAmong(disks: readonly StoredDisk[]): Promise<StoredDisk[]> {
  const devices: StoredDisk[] = [];
  for (const disk of disks)
    if (isPresent(disk.path) && (await stat(disk.path)).isBlockDevice()) devices.push(disk);
  return devices;
}
