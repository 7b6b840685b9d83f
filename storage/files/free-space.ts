/**
 * Decides how much free disk space may be used. A file system with a VM's disks or the journal keeps a reserve, because
 * guests and the daemon stop when it is full. Migrations, recovery points, snapshots, exports and backups only use what
 * is free beyond that reserve: the spare space.
 */

import { type StatsFs, statfsSync, statSync } from "node:fs";
import { stat, statfs } from "node:fs/promises";
import { dirname } from "node:path";
import { unlessHanging } from "./hanging-disks.ts";

/** Without `migration.freeBytesMin`, the reserve is this much, but at most a twentieth of the file system. */
const RESERVE_BYTES_MAX = 1 << 30;
const RESERVE_SHARE = 1 / 20;
/**
 * A `SpaceMeter` rechecks the free space after this many bytes, or after a fraction of the spare space, because other
 * processes write there too.
 */
const UNMEASURED_BYTES_MAX = 64 << 20;
const UNMEASURED_SHARE = 1 / 8;

/** How much has to stay free on the file system with this device number. */
export type Reserve = { device: number; freeBytesMin: number };

/** Returns how much has to stay free on a file system. `configured`: the setting `migration.freeBytesMin`. */
export function reserveBytesOf(
  { blocks, bsize }: Pick<StatsFs, "blocks" | "bsize">,
  configured: number | undefined,
): number {
  return configured ?? Math.min(RESERVE_BYTES_MAX, Math.floor(blocks * bsize * RESERVE_SHARE));
}

/** Returns the reserve of each file system with one of these files. Skips devices and missing files. */
export async function reservesOf(
  paths: readonly string[],
  configured: number | undefined,
): Promise<Reserve[]> {
  const reserves = new Map<number, Reserve>();
  for (const path of paths) {
    // A disk that cannot be reached cannot fill its file system either.
    const info = await unlessHanging(path, () => stat(path)).catch(() => undefined);
    if (info === undefined || info.isBlockDevice() || reserves.has(info.dev)) continue;
    reserves.set(info.dev, {
      device: info.dev,
      freeBytesMin: reserveBytesOf(await statfs(path), configured),
    });
  }
  return [...reserves.values()];
}

/**
 * Returns how much may be written at `path`, which need not exist yet. `reserveBytes` is 0 on a file system that is not
 * among `reserves`. `spareBytes` is negative if less than the reserve is free.
 */
export function spaceAt(
  path: string,
  reserves: readonly Reserve[],
): { spareBytes: number; reserveBytes: number } {
  const info = statSync(path, { throwIfNoEntry: false });
  if (info === undefined && dirname(path) !== path) return spaceAt(dirname(path), reserves);
  const { bavail, bsize } = statfsSync(path);
  const reserveBytes = reserves.find(({ device }) => device === info?.dev)?.freeBytesMin ?? 0;
  return { spareBytes: bavail * bsize - reserveBytes, reserveBytes };
}

/** Keeps a writer within the spare space, without asking the file system before each write. */
export class SpaceMeter {
  readonly #spareBytes: () => number;
  #unmeasuredBytes = 0;

  constructor(spareBytes: () => number) {
    this.#spareBytes = spareBytes;
  }

  /** Whether `take` would query the free space. If so, finish pending writes first, so that they are counted. */
  wouldMeasure(bytes: number): boolean {
    return bytes > this.#unmeasuredBytes;
  }

  /** Call this before `bytes` are written. Returns false if they do not fit. */
  take(bytes: number): boolean {
    if (this.wouldMeasure(bytes)) {
      const spareBytes = this.#spareBytes();
      if (bytes > spareBytes) return false;
      this.#unmeasuredBytes = Math.max(bytes, Math.min(UNMEASURED_BYTES_MAX, spareBytes * UNMEASURED_SHARE));
    }
    this.#unmeasuredBytes -= bytes;
    return true;
  }
}
