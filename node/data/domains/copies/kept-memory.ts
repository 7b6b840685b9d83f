/**
 * Keeps the memory of VMs that have left this host, in one file for each VM. When such a VM comes back, its source
 * sends only the pages that are not in the file. The files are never needed: each may be damaged or deleted at any time,
 * and the source then sends more. Together they never take more space than they leave spare.
 *
 * A file has the guest's memory at the addresses that the hypervisor's `ExtentFinder` returns. The memory may contain
 * passwords and keys, so each file is encrypted with a random key, which leaves with the VM. The host that runs a VM
 * holds the keys to its files on other hosts, and never writes them to a disk.
 */

import { randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import { type FileHandle, open, readdir, rm, stat, truncate } from "node:fs/promises";
import { setImmediate } from "node:timers/promises";
import { messageOf } from "../../../../protocol/errors.ts";
import { MEMORY_KEY_SIZE_BYTES, MEMORY_KEYS_MAX } from "../../../../protocol/limits.ts";
import type { MemoryKey } from "../../../../protocol/messages.ts";
import { linuxCalls } from "../../../../storage/files/linux.ts";
import { spaceOfFile } from "../../../../storage/files/path-size.ts";
import { type HostPaths, makeDomainFolder } from "../../../config/host-paths.ts";
import type { ControlSide } from "../../../ipc/control-side.ts";
import type { Log } from "../../../system/log.ts";
import { encrypt } from "./memory-cipher.ts";

/**
 * A hypervisor may put a part of the guest's memory after a gap, as xen does for devices below 4 GiB, and adds memory
 * of its own, such as that of the screen. So addresses may exceed the guest's memory by this much.
 */
const GAP_BYTES = 1 << 30;
/**
 * While so many bytes wait for a slow local disk, further memory is dropped. The limit is well above the 16 MiB that the
 * hypervisor sends at once at the start.
 */
const WAITING_BYTES_MAX = 32 << 20;
/** At most this much is written with one call. */
const RUN_BYTES_MAX = 4 << 20;
/** After this many bytes, the file is flushed. Much unflushed data would delay the flushes of the handover. */
const WRITE_BEHIND_BYTES = 16 << 20;
/** With less room than this, no memory is kept. */
const ROOM_BYTES_MIN = 1 << 20;

/** A file of kept memory, and the key that has come back with its VM. */
export type KeptFile = { path: string; key: Uint8Array };

export type MemoryArrival = {
  /** Holds the keys that the VM brings, in place of those that it has brought before. */
  takeKeys(keys: readonly MemoryKey[]): void;
  /** Returns undefined if there is no file, if the VM has not brought its key, or if the source may not use it. */
  file(): Promise<KeptFile | undefined>;
  /** Call this when the VM runs here. Keeps the other hosts' keys, and deletes the outdated file. Never rejects. */
  arrived(): Promise<void>;
};

export type KeptMemoryDeps = {
  self: string;
  paths: HostPaths;
  log: Log;
  control: Pick<ControlSide, "doubtOfArrival" | "isInMaintenance">;
  /** The files may take this much space together. If it is 0, no memory is kept. */
  bytesMax: number;
  /** Returns the disk space that this host does not need for anything else. */
  spareBytes(): Promise<number>;
  /** Whether the VM was removed, on this or another host. */
  isRemoved(domain: string): Promise<boolean>;
};

export class KeptMemory {
  readonly #deps: KeptMemoryDeps;
  /** For each VM that runs here, the keys to its files on other hosts. */
  readonly #keys = new Map<string, readonly MemoryKey[]>();

  constructor(deps: KeptMemoryDeps) {
    this.#deps = deps;
  }

  /** Deletes unencrypted files, and those that exceed the limit. Never rejects. */
  async start(): Promise<void> {
    for (const domain of await this.#domains()) await this.#remove(this.#deps.paths.plainKeptMemory(domain));
    await this.giveWay();
  }

  /** Returns the keys that leave with the VM. `file`: the one that this host is writing. */
  keysFor(domain: string, file?: MemoryFile): readonly MemoryKey[] {
    const own = file?.key === undefined ? [] : [{ host: this.#deps.self, key: file.key }];
    return [...(this.#keys.get(domain) ?? []), ...own].slice(-MEMORY_KEYS_MAX);
  }

  /** Call this when the VM runs on another host. */
  left(domain: string): void {
    this.#keys.delete(domain);
  }

  /** Whether the VMs that leave now are expected back soon. */
  expectsReturns(): Promise<boolean> {
    return this.#deps.control.isInMaintenance();
  }

  /**
   * Returns a new file for the memory of a VM that is leaving. Deletes the oldest files of other VMs if the space is
   * needed. Undefined if this host keeps no memory, or if the file system is too full.
   */
  async begin(domain: string, memoryBytes: number): Promise<MemoryFile | undefined> {
    const { paths, log } = this.#deps;
    try {
      await this.forget(domain);
      const bytesMax = await this.#roomBytes();
      if (bytesMax < ROOM_BYTES_MIN) return undefined;
      await this.shrink(Math.max(0, bytesMax - memoryBytes));
      makeDomainFolder(paths, domain);
      const file = await open(paths.keptMemory(domain), "w", 0o600);
      return new MemoryFile(file, { sizeMax: Math.min(memoryBytes + GAP_BYTES, bytesMax) });
    } catch (error) {
      log.warn("the memory of a departing VM could not be kept for a faster return", {
        domain,
        reason: messageOf(error),
      });
      return undefined;
    }
  }

  /** Call this for each migration to this host. */
  arrivalOf(domain: string, source: { owner: string; generation: number }): MemoryArrival {
    const { self, control } = this.#deps;
    let brought: readonly MemoryKey[] = [];
    return {
      takeKeys: (keys) => {
        brought = keys;
      },
      file: async () => {
        const [path, key] = [this.#fileOf(domain), brought.find(({ host }) => host === self)?.key];
        if (path === undefined || key === undefined) return undefined;
        // The source is told tags of the file's pages, so it must have proved that it owns the VM.
        return (await control.doubtOfArrival(domain, source)) === undefined ? { path, key } : undefined;
      },
      arrived: () => {
        const others = brought.filter(({ host }) => host !== self);
        if (others.length > 0) this.#keys.set(domain, others);
        else this.#keys.delete(domain);
        return this.forget(domain);
      },
    };
  }

  /** Deletes the file with the VM's memory. Never rejects. */
  async forget(domain: string): Promise<void> {
    await this.#remove(this.#deps.paths.keptMemory(domain));
  }

  /** Deletes the oldest files until the others take no more than `bytesMax`. Never rejects. */
  async shrink(bytesMax: number): Promise<void> {
    const files = await this.#files();
    let bytes = bytesOf(files);
    for (const file of files.toSorted((a, b) => a.keptAt - b.keptAt)) {
      if (bytes <= bytesMax) return;
      await this.#remove(file.path);
      bytes -= file.bytes;
    }
  }

  /** Runs `giveWay` and `forgetRemoved` every `everyMs`. Returns a function that stops this. */
  watch(everyMs: number): () => void {
    const timer = setInterval(() => void this.giveWay().then(() => this.forgetRemoved()), everyMs);
    timer.unref();
    return () => clearInterval(timer);
  }

  /** Deletes the oldest files if they exceed the limit, or if this host may need their space. Never rejects. */
  async giveWay(): Promise<void> {
    await this.shrink(await this.#roomBytes().catch(() => this.#deps.bytesMax));
  }

  /** Returns the space that the files take. Never rejects. */
  async bytes(): Promise<number> {
    return bytesOf(await this.#files());
  }

  /** Deletes the memory and the keys of VMs that were removed, on whichever host. Never rejects. */
  async forgetRemoved(): Promise<void> {
    const withFiles = (await this.#domains()).filter((domain) => this.#fileOf(domain) !== undefined);
    for (const domain of new Set([...withFiles, ...this.#keys.keys()])) {
      if (!(await this.#deps.isRemoved(domain).catch(() => false))) continue;
      this.left(domain);
      await this.forget(domain);
    }
  }

  /** Returns how much space the files may take together. */
  async #roomBytes(): Promise<number> {
    const { bytesMax, spareBytes } = this.#deps;
    return Math.min(bytesMax, Math.max(0, Math.floor(((await spareBytes()) + (await this.bytes())) / 2)));
  }

  async #files(): Promise<{ path: string; bytes: number; keptAt: number }[]> {
    const files = [];
    for (const path of (await this.#domains()).map((domain) => this.#deps.paths.keptMemory(domain))) {
      // Kept memory only saves time, so a file that cannot be read waits for the next call.
      const info = await stat(path).catch(() => undefined);
      if (info !== undefined) files.push({ path, bytes: spaceOfFile(info), keptAt: info.mtimeMs });
    }
    return files;
  }

  async #domains(): Promise<string[]> {
    // If the folder cannot be read, nothing is deleted this time.
    return readdir(this.#deps.paths.vbds).catch(() => []);
  }

  async #remove(path: string): Promise<void> {
    // Truncate first: this frees the space even if a migration still has the file open.
    await truncate(path).catch(() => undefined);
    await rm(path, { force: true }).catch((error: unknown) => {
      this.#deps.log.warn("a file with the memory of a VM could not be deleted", {
        path,
        reason: messageOf(error),
      });
    });
  }

  #fileOf(domain: string): string | undefined {
    const path = this.#deps.paths.keptMemory(domain);
    return existsSync(path) ? path : undefined;
  }
}

function bytesOf(files: readonly { bytes: number }[]): number {
  return files.reduce((sum, { bytes }) => sum + bytes, 0);
}

/** Writes a VM's memory to its file while the VM leaves. The migration never waits for these writes. */
export class MemoryFile {
  readonly #file: FileHandle;
  readonly #sizeMax: number;
  #key: Buffer | undefined = randomBytes(MEMORY_KEY_SIZE_BYTES);
  /** The address after the last one that was written. */
  #reached = 0;
  /** The bytes that wait, in a ring. It holds those from the `#first` to the `#end` that were ever put in. */
  readonly #ring = Buffer.allocUnsafeSlow(WAITING_BYTES_MAX);
  #first = 0;
  #end = 0;
  /** Where these bytes belong, apart from those that are being written. No run wraps around the ring's end. */
  readonly #runs: { address: number; length: number }[] = [];
  #writing: Promise<void> | undefined;
  #unwrittenBytes = 0;
  #writingBehind: Promise<void> | undefined;
  #isClosed = false;

  constructor(file: FileHandle, { sizeMax }: { sizeMax: number }) {
    this.#file = file;
    this.#sizeMax = sizeMax;
  }

  /** The key to the file; undefined after `close`. */
  get key(): Uint8Array | undefined {
    return this.#key;
  }

  /**
   * Copies this part of the memory, and writes it soon. Drops it if it begins before the end of the last part: two
   * contents at one address would be encrypted alike.
   */
  write(address: number, bytes: Uint8Array): void {
    const isTooMuch =
      this.#end - this.#first + bytes.length > WAITING_BYTES_MAX || address + bytes.length > this.#sizeMax;
    if (this.#isClosed || isTooMuch || address < this.#reached) return;
    this.#reached = address + bytes.length;
    for (let from = 0, length = 0; from < bytes.length; from += length) {
      const at = this.#end % WAITING_BYTES_MAX;
      length = Math.min(bytes.length - from, WAITING_BYTES_MAX - at);
      this.#ring.set(bytes.subarray(from, from + length), at);
      this.#end += length;
      const last = this.#runs.at(-1);
      const follows = at > 0 && last !== undefined && last.address + last.length === address + from;
      if (follows && last.length < RUN_BYTES_MAX) last.length += length;
      else this.#runs.push({ address: address + from, length });
    }
    // If a write fails, or if the file was deleted, the rest of the memory is not kept.
    this.#writing ??= this.#write().catch(() => {
      this.#isClosed = true;
    });
  }

  /** Resolves when all memory is written, and the key is erased. Idempotent. */
  async close(): Promise<void> {
    this.#isClosed = true;
    await this.#writing;
    this.#key?.fill(0);
    this.#key = undefined;
    // Free the ring now: only a full garbage collection would, and a drain would pile up one for each VM.
    if (!this.#ring.buffer.detached) this.#ring.buffer.transfer(0);
    await this.#writingBehind;
    await this.#file.close().catch(() => undefined);
  }

  async #write(): Promise<void> {
    // Let the other pages of the hypervisor's frame join the first one.
    await setImmediate();
    for (let run = this.#runs.shift(); run !== undefined; run = this.#runs.shift()) {
      const from = this.#first % WAITING_BYTES_MAX;
      encrypt(this.#key!, run.address, this.#ring.subarray(from, from + run.length));
      await this.#file.write(this.#ring, from, run.length, run.address);
      this.#first += run.length;
      this.#writeBehind(run.length);
      if ((await this.#file.stat()).nlink > 0) continue;
      await this.#file.truncate();
      throw new Error("the file was deleted");
    }
    this.#writing = undefined;
  }

  /** Flushes the file beside further writes, and removes the flushed pages from the page cache. */
  #writeBehind(bytes: number): void {
    this.#unwrittenBytes += bytes;
    if (this.#unwrittenBytes < WRITE_BEHIND_BYTES || this.#writingBehind !== undefined) return;
    this.#unwrittenBytes = 0;
    this.#writingBehind = this.#file
      .datasync()
      .then(() => linuxCalls()?.dropCachedLater(this.#file.fd, { offset: 0, length: 0 }))
      // Ignore the error: a page that is lost only has another tag.
      .catch(() => undefined)
      .finally(() => {
        this.#writingBehind = undefined;
      });
  }
}
