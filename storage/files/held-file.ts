/**
 * Keeps hold of a file or device, whatever happens to its name. While a guest uses a file, another program may delete
 * it, rename it, put another file in its place, or retarget a symbolic link. The file is then *displaced*.
 */

import { closeSync, statSync } from "node:fs";
import { openFile } from "./byte-file.ts";
import { nodeOfPath } from "./file-identity.ts";

/** A disk's path, and a handle to its file if that is held open. */
export type NamedFile = { path: string; held?: HeldFile };

export class HeldFile {
  readonly path: string;
  #fd: number | undefined;

  /** `via`: another path to the file, if it was deleted, renamed or replaced already. Throws STORAGE_NOT_FOUND. */
  constructor(path: string, via = path) {
    this.path = path;
    this.#fd = openFile(via, "r");
  }

  /** A path that opens the file even if it is deleted. After `close`, this is the plain path. */
  get link(): string {
    return this.#fd === undefined ? this.path : `/proc/${process.pid}/fd/${this.#fd}`;
  }

  /** True if the path leads to another file, or to none. */
  get isDisplaced(): boolean {
    return fileIdOf(this.path) !== fileIdOf(this.link);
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
    if (info.isBlockDevice()) return nodeOfPath(path);
    return `file ${info.dev}:${info.ino}:${HAS_BIRTH_TIMES ? info.birthtimeNs : 0}`;
  } catch {
    return undefined;
  }
}

/** Detects fake birth times: without `statx`, Node reports the change time instead, even for /proc, which has none. */
const HAS_BIRTH_TIMES = statSync("/proc", { throwIfNoEntry: false })?.birthtimeMs === 0;
