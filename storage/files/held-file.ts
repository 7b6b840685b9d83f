/**
 * Keeps hold of a file or device, whatever happens to its name. While a guest uses a file, another program may delete
 * it, rename it, put another file in its place, or retarget a symbolic link. The file is then *displaced*.
 */

import { type BigIntStats, closeSync, fstatSync, statSync } from "node:fs";
import { openFile } from "./byte-file.ts";
import { nodeOfPath } from "./file-identity.ts";
import { statOrLast } from "./hanging-disks.ts";

/** A disk's path, and a handle to its file if that is held open. */
export type NamedFile = { path: string; held?: HeldFile };

export class HeldFile {
  readonly path: string;
  #fd: number | undefined;
  readonly #asOpened: BigIntStats;

  /** `via`: another path to the file, if it was deleted, renamed or replaced already. Throws STORAGE_NOT_FOUND. */
  constructor(path: string, via = path) {
    this.path = path;
    this.#fd = openFile(via, "r");
    this.#asOpened = fstatSync(this.#fd, { bigint: true });
  }

  /** A path that opens the file even if it is deleted. After `close`, this is the plain path. */
  get link(): string {
    return this.#fd === undefined ? this.path : `/proc/${process.pid}/fd/${this.#fd}`;
  }

  /** True if the path leads to another file, or to none. */
  get isDisplaced(): boolean {
    return fileIdOf(this.path) !== fileIdOf(this.link);
  }

  /** Like `isDisplaced`, for regular checks and reports: it does not block if the disk hangs, or begins to. */
  async isDisplacedLater(): Promise<boolean> {
    const named = await statOrLast(this.path).catch(() => undefined);
    if (named === undefined) return true;
    // The kernel answers for a device node, whatever its drive does.
    if (named.isBlockDevice()) return this.isDisplaced;
    return idOfFile(named) !== idOfFile(this.#asOpened);
  }

  /** Closes the descriptor. Idempotent. */
  close(): void {
    if (this.#fd !== undefined) closeSync(this.#fd);
    this.#fd = undefined;
  }
}

/** Opens a handle to each file. If one fails, none stays open. */
export function holdAll(files: readonly { path: string; via?: string }[]): HeldFile[] {
  const held: HeldFile[] = [];
  try {
    for (const { path, via } of files) held.push(new HeldFile(path, via));
    return held;
  } catch (error) {
    for (const file of held) file.close();
    throw error;
  }
}

/** Returns a path that opens the disk's file, even if the file was deleted, renamed or replaced. */
export function usedPath({ path, held }: NamedFile): string {
  return held?.isDisplaced ? held.link : path;
}

/** Throws if the file was replaced since `usedPath` returned `used`. Call it after another program opens `used`. */
export function refuseJustDisplaced(file: NamedFile, used: string): void {
  if (usedPath(file) !== used) throw new Error(`another program has just replaced ${file.path}`);
}

/**
 * Returns a text that tells a file or device from all others within one boot of the host; undefined if the path leads
 * to none. It includes a file's time of birth, because a new file may get the inode number of a deleted one.
 */
export function fileIdOf(path: string): string | undefined {
  try {
    const info = statSync(path, { bigint: true });
    return info.isBlockDevice() ? nodeOfPath(path) : idOfFile(info);
  } catch {
    return undefined;
  }
}

function idOfFile({ dev, ino, birthtimeNs }: BigIntStats): string {
  return `file ${dev}:${ino}:${HAS_BIRTH_TIMES ? birthtimeNs : 0}`;
}

/** Detects fake birth times: without `statx`, Node reports the change time instead, even for /proc, which has none. */
const HAS_BIRTH_TIMES = statSync("/proc", { throwIfNoEntry: false })?.birthtimeMs === 0;
