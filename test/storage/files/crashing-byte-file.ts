/**
 * A file whose process can be killed, and whose host can lose power, at any operation.
 *
 * After `kill -9`, all finished writes are there, and the first sectors of the write in progress. After a power loss,
 * each sector independently holds its last synced version or any version written since, chosen at random. A sync
 * becomes durable when it completes, and the test decides when that is.
 */

import { StorageError } from "../../../storage/errors.ts";
import type { ByteFile } from "../../../storage/files/byte-file.ts";
import type { Random } from "../random.ts";

const SECTOR_BYTES = 512;

export class Crash extends Error {}

export class CrashingByteFile implements ByteFile {
  readonly #random: Random;
  #bytes: Uint8Array<ArrayBufferLike>;
  #sizeBytesSynced: number;
  /** For each sector, its synced version, followed by every version written since. */
  readonly #versions = new Map<number, Uint8Array[]>();
  #syncs: { complete: () => void; fail: (error: Error) => void }[] = [];
  /** Number of writes and syncs until the process is killed. */
  operationsLeft = Number.POSITIVE_INFINITY;
  #failure: Error | undefined;
  /** The file from before it was shortened, while that is not on disk yet. */
  #longer: CrashingByteFile | undefined;
  /** If false, each sync waits until the test completes it with `completeSync`. */
  syncsAtOnce = true;
  /** The disk is full from this position of the file on: writes beyond it fail. */
  fullFrom = Number.POSITIVE_INFINITY;
  operations = 0;
  syncCount = 0;
  dead = false;

  constructor(random: Random, bytes: Uint8Array = new Uint8Array(0)) {
    this.#random = random;
    this.#bytes = bytes;
    this.#sizeBytesSynced = bytes.length;
  }

  size(): number {
    return this.#bytes.length;
  }

  pread(offset: number, target: Uint8Array): void {
    if (this.dead) throw new Crash("dead");
    if (offset + target.length > this.#bytes.length) {
      throw new StorageError({ code: "STORAGE_CORRUPT", what: "test file", reason: "ends too early" });
    }
    target.set(this.#bytes.subarray(offset, offset + target.length));
  }

  pwrite(offset: number, data: Uint8Array): void {
    if (this.#lastOperation()) {
      // Write only the first sectors, because the process is killed during this write. The kernel checks for a fatal
      // signal between pages, so a write may end early, but no sector is written in part.
      const sectors = Math.ceil((offset + data.length) / SECTOR_BYTES) - Math.floor(offset / SECTOR_BYTES);
      const stop = (Math.floor(offset / SECTOR_BYTES) + this.#random.below(sectors + 1)) * SECTOR_BYTES;
      this.#write(offset, data.subarray(0, Math.max(0, stop - offset)));
      throw new Crash("killed in a write");
    }
    this.#write(offset, data.subarray(0, Math.max(0, this.fullFrom - offset)));
    if (offset + data.length > this.fullFrom) throw errnoError("ENOSPC");
  }

  fdatasync(): Promise<void> {
    if (this.#lastOperation()) return Promise.reject(new Crash("killed in a sync"));
    if (this.#failure !== undefined) return Promise.reject(this.#failure);
    if (this.#syncs.length > 0) throw new Error("two syncs at once: this file does not know their order");
    this.syncCount++;
    const sizeBytes = this.#bytes.length;
    const longer = this.#longer;
    const lengths = new Map([...this.#versions].map(([sector, versions]) => [sector, versions.length]));
    return new Promise((resolve, reject) => {
      const complete = (): void => {
        if (this.dead) {
          reject(new Crash("killed in a sync"));
          return;
        }
        this.#sizeBytesSynced = Math.max(this.#sizeBytesSynced, sizeBytes);
        for (const [sector, length] of lengths) this.#forget(sector, length);
        if (this.#longer === longer) this.#longer = undefined;
        resolve();
      };
      if (this.syncsAtOnce) complete();
      else this.#syncs.push({ complete, fail: reject });
    });
  }

  /**
   * Changes the file's length. After a loss of power, a file that was shortened is either as it was before that, or it has
   * nothing of the part that was cut off.
   */
  async resize(sizeBytes: number): Promise<void> {
    if (this.#lastOperation()) throw new Crash("killed in a resize");
    if (sizeBytes >= this.#bytes.length) {
      this.#write(sizeBytes, new Uint8Array(0));
      return;
    }
    this.#longer = this.#clone();
    this.#bytes = this.#bytes.slice(0, sizeBytes);
    this.#sizeBytesSynced = Math.min(this.#sizeBytesSynced, sizeBytes);
    for (const sector of this.#versions.keys()) {
      if (sector * SECTOR_BYTES >= sizeBytes) this.#versions.delete(sector);
    }
  }

  forgetFailure(): void {
    this.#failure = undefined;
  }

  async close(): Promise<void> {}

  get syncsPending(): number {
    return this.#syncs.length;
  }

  completeSync(): void {
    this.#syncs.shift()?.complete();
  }

  /** Makes the oldest sync fail. As a kernel may do, the file then forgets some of what it could not write. */
  failSync(code: "EIO" | "ENOSPC" = "EIO"): void {
    const sync = this.#syncs.shift();
    if (sync === undefined) return;
    for (const [sector, versions] of this.#versions) {
      if (this.#random.chance(0.5))
        this.#bytes.set(this.#inside(sector, versions[0]!), sector * SECTOR_BYTES);
    }
    this.#failure = errnoError(code);
    sync.fail(this.#failure);
  }

  /** Returns the file as the next process finds it after a kill, without a reboot. */
  afterKill(): CrashingByteFile {
    this.#die();
    return this.#clone();
  }

  /** Returns the file as it is found after a loss of power and a reboot. */
  afterPowerLoss(): CrashingByteFile {
    this.#die();
    if (this.#longer !== undefined && this.#random.chance(0.5)) return this.#longer.afterPowerLoss();
    const bytes: Uint8Array = this.#bytes.slice(
      0,
      this.#random.chance(0.5) ? this.#bytes.length : this.#sizeBytesSynced,
    );
    for (const [sector, versions] of this.#versions) {
      const version = this.#random.pick(versions);
      const room = bytes.length - sector * SECTOR_BYTES;
      if (room > 0) bytes.set(version.subarray(0, Math.min(room, SECTOR_BYTES)), sector * SECTOR_BYTES);
    }
    return new CrashingByteFile(this.#random, bytes);
  }

  #clone(): CrashingByteFile {
    const next = new CrashingByteFile(this.#random, this.#bytes.slice());
    next.#sizeBytesSynced = this.#sizeBytesSynced;
    next.#longer = this.#longer;
    for (const [sector, versions] of this.#versions) next.#versions.set(sector, [...versions]);
    return next;
  }

  #die(): void {
    this.dead = true;
    for (const sync of this.#syncs.splice(0)) sync.fail(new Crash("killed in a sync"));
  }

  #lastOperation(): boolean {
    if (this.dead) throw new Crash("dead");
    this.operations++;
    if (this.operationsLeft-- > 0) return false;
    this.dead = true;
    return true;
  }

  #write(offset: number, data: Uint8Array): void {
    if (offset + data.length > this.#bytes.length) {
      const longer = new Uint8Array(offset + data.length);
      longer.set(this.#bytes);
      this.#bytes = longer;
    }
    if (data.length === 0) return;
    const first = Math.floor(offset / SECTOR_BYTES);
    const last = Math.floor((offset + data.length - 1) / SECTOR_BYTES);
    for (let sector = first; sector <= last; sector++) {
      if (!this.#versions.has(sector)) this.#versions.set(sector, [this.#sector(sector)]);
    }
    this.#bytes.set(data, offset);
    for (let sector = first; sector <= last; sector++) this.#versions.get(sector)!.push(this.#sector(sector));
  }

  /** Returns the part of a sector's version that lies within the file. */
  #inside(sector: number, version: Uint8Array): Uint8Array {
    return version.subarray(0, Math.min(SECTOR_BYTES, this.#bytes.length - sector * SECTOR_BYTES));
  }

  #sector(sector: number): Uint8Array {
    const bytes = new Uint8Array(SECTOR_BYTES);
    bytes.set(this.#bytes.subarray(sector * SECTOR_BYTES, (sector + 1) * SECTOR_BYTES));
    return bytes;
  }

  /**
   * Forgets versions of a sector that can no longer be on the disk, because a sync has completed. `length` is the
   * number of versions that were written before this sync. Of these, only the last one is kept.
   */
  #forget(sector: number, length: number): void {
    const versions = this.#versions.get(sector);
    if (versions === undefined) return;
    versions.splice(0, Math.min(length, versions.length) - 1);
    if (versions.length === 1) this.#versions.delete(sector);
  }
}

function errnoError(code: string): Error {
  return Object.assign(new Error(code), { code });
}
