/**
 * A machine whose daemon can be killed, and which can lose power, at any write or sync. Its files are real ones. This module
 * watches Node's file functions to know what was synced, so only a process of the simulation may call `watchFiles`.
 */

import fs from "node:fs";
import promises from "node:fs/promises";
import { syncBuiltinESMExports } from "node:module";
import { dirname, join } from "node:path";
import type { Prng } from "../prng.ts";

const SECTOR_BYTES = 512;
const real = { ...fs };
const machines = new Set<Machine>();

export class Machine {
  readonly folder: string;
  /** So many steps are left until the daemon dies. */
  stepsLeft = Number.POSITIVE_INFINITY;
  isDead = false;
  /** Called at each step that the daemon survives. */
  onStep: () => void = () => undefined;
  /** What each file had when it was last synced. A deleted file stays here until its folder is synced. */
  readonly #synced = new Map<string, Buffer>();

  constructor(folder: string) {
    this.folder = folder;
    machines.add(this);
  }

  /** Call this before anything is written or synced. Throws if the daemon is dead, or dies now. */
  step(): void {
    this.isDead ||= this.stepsLeft-- <= 0;
    this.refuseDead();
    this.onStep();
  }

  refuseDead(): void {
    if (this.isDead) throw Object.assign(new Error("the daemon is dead"), { code: "EIO" });
  }

  synced(path: string): void {
    if (!real.statSync(path, { throwIfNoEntry: false })) return;
    if (!real.statSync(path).isDirectory()) {
      this.#synced.set(path, real.readFileSync(path));
      return;
    }
    for (const file of this.#synced.keys())
      if (dirname(file) === path && !real.existsSync(file)) this.#synced.delete(file);
  }

  /** Each sector is now as it was synced, or as it was last written. Deleted files may be back. Returns the torn files' number. */
  losePower(random: Prng, folder: string): number {
    const present = real.existsSync(folder) ? filesIn(folder) : [];
    let torn = 0;
    for (const path of new Set([...present, ...this.#synced.keys()])) {
      const synced = this.#synced.get(path) ?? Buffer.alloc(0);
      if (!real.existsSync(path)) {
        if (random.chance(50) && real.existsSync(dirname(path))) real.writeFileSync(path, synced);
        else this.#synced.delete(path);
        continue;
      }
      const written = real.readFileSync(path);
      // `replaceFile` has synced its file through a handle, which is not watched.
      if (written.equals(synced) || /\.json$|~migration/.test(path)) continue;
      // A vbd's new size is synced before it is used.
      const isLog = path.includes(".undo-");
      const found = Buffer.alloc(isLog && random.chance(50) ? synced.length : written.length);
      const keptPercent = random.pick([0, 50, 90]);
      for (let at = 0; at < found.length; at += SECTOR_BYTES) {
        const from = random.chance(keptPercent) && at < written.length ? written : synced;
        if (at < from.length) from.copy(found, at, at, at + SECTOR_BYTES);
      }
      real.writeFileSync(path, found);
      this.#synced.set(path, found);
      torn += 1;
    }
    return torn;
  }

  remove(): void {
    machines.delete(this);
    real.rmSync(this.folder, { recursive: true, force: true });
  }
}

function filesIn(folder: string): string[] {
  const entries = real.readdirSync(folder, { recursive: true, withFileTypes: true });
  return entries.filter((entry) => entry.isFile()).map(({ parentPath, name }) => join(parentPath, name));
}

function machineOf(path: unknown): Machine | undefined {
  return [...machines].find(({ folder }) => `${path}`.startsWith(`${folder}/`));
}

/** Lets machines see their files' writes and syncs. These and some reads no longer use other threads, so seeds repeat better. */
export function watchFiles(): void {
  const paths = new Map<number, string>();
  const step = (fd: number): void => machineOf(paths.get(fd))?.step();
  const sync = (fd: number): void => {
    step(fd);
    machineOf(paths.get(fd))?.synced(paths.get(fd)!);
  };
  const later = (work: () => void, done: (error: unknown) => void): void => {
    setImmediate(() => {
      try {
        work();
      } catch (error) {
        return done(error);
      }
      done(null);
    });
  };
  Object.assign(fs, {
    openSync: (path: string, flags: string, mode?: number) => {
      const fd = real.openSync(path, flags, mode);
      paths.set(fd, `${path}`);
      return fd;
    },
    writeSync: (fd: number, ...rest: [Uint8Array, number, number, number]) => {
      // The machine itself writes without a position.
      if (typeof rest[3] === "number") step(fd);
      return real.writeSync(fd, ...rest);
    },
    fsyncSync: sync,
    fdatasync: (fd: number, done: () => void) => later(() => sync(fd), done),
    ftruncate: (fd: number, size: number, done: () => void) =>
      later(() => {
        step(fd);
        real.ftruncateSync(fd, size);
      }, done),
  });
  const { open } = promises;
  Object.assign(promises, {
    // No other process runs on these machines.
    readdir: async (path: string) => (machineOf(path) ? real.readdirSync(path) : []),
    rm: async (path: string, options: fs.RmOptions) => {
      machineOf(path)?.step();
      real.rmSync(path, options);
    },
    open: async (path: string, flags: string) => (flags === "r" ? readingHandle(path) : open(path, flags)),
  });
  syncBuiltinESMExports();
}

/** Has as much of a `FileHandle` as it takes to fingerprint a file, or to sync a folder. */
function readingHandle(path: string): object {
  const fd = real.openSync(path, "r");
  return {
    fd,
    stat: async (options: fs.StatOptions) => real.fstatSync(fd, options),
    read: async ({ buffer, position }: { buffer: Uint8Array; position: number }) => {
      return { buffer, bytesRead: real.readSync(fd, buffer, 0, buffer.length, position) };
    },
    sync: async () => undefined,
    close: async () => real.closeSync(fd),
  };
}
