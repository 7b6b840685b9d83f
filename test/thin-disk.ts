/** Makes an ext4 file system on a thin pool that can run full. Writes then succeed, and only their sync fails. */

import { execFileSync, spawnSync } from "node:child_process";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { loopWithDiscards } from "./loop-devices.ts";

const SIZE_BYTES = 16 << 20;

/** Needs what a `SmallDisk` with ext4 needs. The pool is a tmpfs. */
export class ThinDisk {
  readonly #folder = mkdtempSync(join(tmpdir(), "sojourn-thin-"));
  readonly #pool = join(this.#folder, "pool");
  /** The folder in which the file system is mounted. */
  readonly path = join(this.#folder, "mounted");

  constructor() {
    for (const folder of [this.#pool, this.path]) mkdirSync(folder);
    execFileSync("mount", ["-t", "tmpfs", "-o", `size=${SIZE_BYTES},huge=never`, "tmpfs", this.#pool]);
    const image = join(this.#pool, "image");
    writeFileSync(image, Buffer.alloc(SIZE_BYTES));
    execFileSync("mkfs.ext4", ["-q", "-F", "-b", "4096", "-E", "nodiscard,lazy_itable_init=0", image]);
    // The journal and the inodes need their space in advance, or the file system would become read-only.
    execFileSync("fallocate", ["-l", `${SIZE_BYTES}`, image]);
    const device = loopWithDiscards(image);
    try {
      execFileSync("mount", [device, this.path]);
    } finally {
      // The kernel puts this off until the file system is unmounted.
      execFileSync("losetup", ["--detach", device]);
    }
  }

  /** From now on, the pool has no space for blocks that the file system does not use yet. */
  fillPool(): void {
    execFileSync("sync", ["-f", this.path]);
    execFileSync("fstrim", [this.path]);
    spawnSync("dd", ["if=/dev/zero", `of=${join(this.#pool, "ballast")}`, "bs=4k"]);
  }

  extendPool(): void {
    rmSync(join(this.#pool, "ballast"));
  }

  remove(): void {
    for (const folder of [this.path, this.#pool]) execFileSync("umount", ["--lazy", folder]);
    rmSync(this.#folder, { recursive: true });
  }
}
