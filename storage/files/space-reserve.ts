/**
 * Keeps space for the journal in case its file system becomes full: a file that is deleted when a write fails, and
 * created again when there is space.
 */

import { randomFillSync } from "node:crypto";
import { open, rename, rm, stat, statfs } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import { SerialQueue } from "../queues.ts";
import { linuxCalls } from "./linux.ts";
import { unlessMissing } from "./missing.ts";

const RESERVE_BYTES_MAX = 8 << 20;
const RESERVE_BYTES_MIN = 64 << 10;
const CHUNK_BYTES = 1 << 20;
const POLL_AGAIN_MS = 30_000;

export interface Reserve {
  /** Deletes the reserve file to free its space. May be called again. */
  free(): Promise<void>;
  /** Creates the reserve file, or makes it larger, if there is enough space. Never fails. */
  renew(): Promise<void>;
  close(): Promise<void>;
}

/** No reserve, for code that opens a database only briefly. */
export const NO_RESERVE: Reserve = {
  free: async () => undefined,
  renew: async () => undefined,
  close: async () => undefined,
};

export class SpaceReserve implements Reserve {
  readonly #folder: string;
  readonly #file: string;
  /** Operations run one at a time. */
  readonly #queue = new SerialQueue();
  #timer: NodeJS.Timeout | undefined;

  /**
   * `folder`: the database's folder. `file`: the reserve's path, used only if it is on the same file system;
   * otherwise the reserve is created in `folder`.
   */
  constructor(folder: string, file: string) {
    this.#folder = folder;
    this.#file = file;
  }

  /** Creates the reserve file, and every half a minute creates it again if it is missing and there is space. */
  keep(): void {
    void this.renew();
    this.#timer = setInterval(() => void this.renew(), POLL_AGAIN_MS).unref();
  }

  free(): Promise<void> {
    return this.#queue.run(async () => rm(await this.#path(), { force: true }));
  }

  renew(): Promise<void> {
    return this.#queue.run(() => this.#renew()).catch(() => undefined);
  }

  async close(): Promise<void> {
    clearInterval(this.#timer);
    await this.#queue.idle();
  }

  /**
   * Returns the path of the reserve file. It may be in the database's folder, because LevelDB leaves unknown files
   * alone.
   */
  async #path(): Promise<string> {
    const devices = [this.#folder, dirname(this.#file)].map((path) => stat(path).then(({ dev }) => dev));
    const [own, others] = await Promise.all(devices).catch(() => []);
    return own === others ? this.#file : join(this.#folder, basename(this.#file));
  }

  async #renew(): Promise<void> {
    const path = await this.#path();
    const presentBytes = (await stat(path).catch(unlessMissing))?.size ?? 0;
    const { bavail, bsize } = await statfs(this.#folder);
    // Take only half of the free space, because the database needs some too.
    const wantedBytes = Math.min(RESERVE_BYTES_MAX, Math.floor((bavail * bsize + presentBytes) / 2));
    if (wantedBytes < RESERVE_BYTES_MIN || presentBytes >= wantedBytes / 2) return;
    const unfinished = `${path}.new`;
    try {
      await fill(unfinished, wantedBytes);
      await rename(unfinished, path);
    } catch {
      await rm(unfinished, { force: true });
    }
  }
}

/** Whether `folder` has room for this many bytes. Tries it by writing them, because free-block counts ignore quotas. */
export async function hasSpace(folder: string, bytes: number): Promise<boolean> {
  const path = join(folder, "space.probe");
  try {
    await fill(path, bytes);
    return true;
  } catch {
    return false;
  } finally {
    await rm(path, { force: true }).catch(() => undefined);
  }
}

async function fill(path: string, bytes: number): Promise<void> {
  const file = await open(path, "w", 0o600);
  try {
    if (linuxCalls()?.fallocate(file.fd, { mode: 0, offset: 0, length: bytes }) === 0) return;
    // Random bytes cannot be compressed, so they really take the space.
    const chunk = randomFillSync(Buffer.allocUnsafe(Math.min(bytes, CHUNK_BYTES)));
    for (let at = 0; at < bytes; at += chunk.length) {
      await file.writeFile(chunk.subarray(0, Math.min(chunk.length, bytes - at)));
    }
  } finally {
    await file.close();
  }
}
