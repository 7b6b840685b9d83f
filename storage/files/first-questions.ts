/**
 * Limits the threads that wait for paths on one file system, while it is not known which disk a path leads to. A file
 * server that hangs when the daemon starts may have more VMs' disks than the daemon has threads.
 */

import { readFile } from "node:fs/promises";
import { dirname } from "node:path";
import { Semaphore } from "../queues.ts";

const TABLE_VALID_MS = 1_000;

export class FirstQuestions {
  readonly #threadsEach: number;
  readonly #places = new Map<string, { slots: Semaphore; users: number }>();
  #table: { folders: Promise<string[]>; atMs: number } | undefined;

  constructor(threadsEach: number) {
    this.#threadsEach = threadsEach;
  }

  async run<Result>(path: string, ask: () => Promise<Result>): Promise<Result> {
    // On the root file system, a folder may be a symbolic link to a file server.
    const key = (await this.#mountPoints()).find((folder) => path.startsWith(`${folder}/`)) ?? dirname(path);
    const place = this.#places.get(key) ?? { slots: new Semaphore(this.#threadsEach), users: 0 };
    this.#places.set(key, place);
    place.users++;
    try {
      return await place.slots.run(ask);
    } finally {
      if (--place.users === 0) this.#places.delete(key);
    }
  }

  /** The longest first. */
  #mountPoints(): Promise<string[]> {
    const atMs = performance.now();
    if (this.#table === undefined || atMs - this.#table.atMs > TABLE_VALID_MS) {
      const folders = readFile("/proc/self/mountinfo", "utf8").then(
        (text) => text.split("\n").flatMap((line) => line.split(" ")[4] ?? []),
        () => [],
      );
      this.#table = { folders: folders.then((all) => all.sort((a, b) => b.length - a.length)), atMs };
    }
    return this.#table.folders;
  }
}
