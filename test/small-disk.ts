/** Makes a small file system on a loop device, for tests of what happens when a disk is full. */

import { execFileSync, spawnSync } from "node:child_process";
import { mkdirSync, mkdtempSync, renameSync, rmSync, statfsSync, truncateSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { isInstalled } from "../testnet/harness/is-installed.ts";
import { mayMount } from "./privileges.ts";

const MAKERS = {
  ext4: { program: "mkfs.ext4", args: ["-q", "-F", "-m", "0"], sizeBytes: 64 << 20 },
  xfs: { program: "mkfs.xfs", args: ["-q"], sizeBytes: 320 << 20 },
  btrfs: { program: "mkfs.btrfs", args: ["-q"], sizeBytes: 128 << 20 },
} as const;

const METADATA_BYTES = 4 << 20;

export type DiskKind = keyof typeof MAKERS;

/** Returns what this machine lacks to make a small disk of this kind; undefined if it can make one. */
export function lackFor(kind: DiskKind): string | undefined {
  const { program } = MAKERS[kind];
  if (!mayMount() || spawnSync("losetup", ["--find"]).status !== 0) return "the right to mount a loop device";
  return isInstalled(program) ? undefined : program;
}

export class SmallDisk {
  readonly #folder = mkdtempSync(join(tmpdir(), "sojourn-disk-"));
  /** The folder in which the file system is mounted. */
  readonly path = join(this.#folder, "mounted");

  constructor(kind: DiskKind) {
    const { program, args, sizeBytes } = MAKERS[kind];
    const image = join(this.#folder, "image");
    writeFileSync(image, "");
    truncateSync(image, sizeBytes);
    execFileSync(program, [...args, image]);
    mkdirSync(this.path);
    execFileSync("mount", ["-o", "loop", image, this.path]);
  }

  get freeBytes(): number {
    const { bavail, bsize } = statfsSync(this.path);
    return bavail * bsize;
  }

  /** Fills the disk until only `leftBytes` are free. Returns the path of the file that takes the space. */
  fill(leftBytes = 0): string {
    const path = join(this.path, "ballast");
    execFileSync("fallocate", ["-l", `${this.freeBytes - Math.max(leftBytes, METADATA_BYTES)}`, path]);
    // To fill the disk completely, write until it fails: the file system counts some space as free that it needs for
    // itself.
    if (leftBytes === 0) spawnSync("dd", ["if=/dev/zero", `of=${path}.rest`, "bs=4k", "conv=fsync"]);
    return path;
  }

  /** Mounts the file system again with only what had reached the disk, as after a power cut. No file may be open. */
  cutPower(): void {
    const [image, saved] = [join(this.#folder, "image"), join(this.#folder, "saved")];
    execFileSync("cp", ["--sparse=always", image, saved]);
    execFileSync("umount", [this.path]);
    renameSync(saved, image);
    execFileSync("mount", ["-o", "loop", image, this.path]);
  }

  remove(): void {
    execFileSync("umount", [this.path]);
    rmSync(this.#folder, { recursive: true });
  }
}
