/**
 * Gives QEMU the files and devices of its disks as descriptors, for a QEMU in a sandbox (`isGuarded`), which cannot
 * open them itself, and for files that have lost their names. QEMU keeps the descriptors in numbered sets, and opens
 * `/dev/fdset/<number>` like a file.
 */

import { closeSync, openSync } from "node:fs";
import { type NamedFile, refuseJustDisplaced } from "../../../../storage/files/held-file.ts";
import type { QmpClient } from "../../../hypervisors/qmp/qmp-client.ts";

/**
 * The names by which QEMU can open the disks' files. Once QEMU has opened them, call `confirm`, which throws if it may
 * have got other files, and `forget`.
 */
export type NamedFiles = { readonly names: readonly string[]; confirm(): void; forget(): Promise<void> };

/** Returns the plain paths, for a QEMU without a sandbox, which can open the files itself. */
export function filesByPath(vbds: readonly NamedFile[]): NamedFiles {
  const confirm = (): void => {
    for (const vbd of vbds) refuseJustDisplaced(vbd, vbd.path);
  };
  return { names: vbds.map(({ path }) => path), confirm, forget: async () => undefined };
}

export class PassedFiles implements NamedFiles {
  readonly #qmp: QmpClient;
  readonly #sets: number[] = [];

  private constructor(qmp: QmpClient) {
    this.#qmp = qmp;
  }

  /** Passes the descriptors of all files to QEMU. If one fails, takes the others back and rejects. */
  static async pass(qmp: QmpClient, vbds: readonly NamedFile[]): Promise<PassedFiles> {
    const files = new PassedFiles(qmp);
    try {
      for (const { path, held } of vbds) {
        const fd = openSync(held?.link ?? path, "r+");
        try {
          const { "fdset-id": set } = await qmp.executeWith(fd, "add-fd", { opaque: path });
          files.#sets.push(set);
        } finally {
          closeSync(fd);
        }
      }
      return files;
    } catch (error) {
      await files.forget();
      throw error;
    }
  }

  /** The names by which QEMU opens the files, in the disks' order. */
  get names(): readonly string[] {
    return this.#sets.map((set) => `/dev/fdset/${set}`);
  }

  /** Does nothing: a descriptor cannot lead to another file. */
  confirm(): void {}

  /**
   * Removes the sets of descriptors from QEMU. QEMU then closes a file as soon as its block node is deleted. Never
   * rejects.
   */
  async forget(): Promise<void> {
    const removed = this.#sets.map((set) => this.#qmp.execute("remove-fd", { "fdset-id": set }));
    await Promise.allSettled(removed);
  }
}
