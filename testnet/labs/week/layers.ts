/**
 * The disk of a VM on layers: an overlay on a qcow2 file on a raw base, as Vagrant makes it. The guest boots from the
 * base. Each of the two lower files has blocks that the guest never overwrites, so every copy needs the whole chain.
 */

import { execFileSync } from "node:child_process";
import { hash } from "node:crypto";
import { existsSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { basename, dirname, join, resolve } from "node:path";
import { SET_ASIDE_PREFIX } from "../../../node/data/domains/copies/undo-files.ts";
import { formatOfLayerName } from "../../../protocol/layers.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { readQcow2Header } from "../../../storage/blocks/qcow2-header.ts";
import { assembleSector } from "../../hosts/qemu/boot-sector.ts";
import { bytesOf, stampsOf } from "./contents.ts";
import { Fault } from "./fault.ts";

/** `bases` has the SHA-256 of each of the operator's two lower files, by its path. */
export type Chain = { overlay: string; stamps: Uint32Array; bases: ReadonlyMap<string, string> };

/** The guest does not write to so many blocks at the start of its first disk. */
export const UNWRITTEN_BLOCKS = 64;

const DISK_BLOCKS = 512;
/** The base has data up to here, and zeroes after it. */
const BASE_BLOCKS = 256;
/** The file in the middle replaces these blocks of the base. */
const BOX = { start: 48, end: 96 };
/** The stamps of the lower files are far above the guest's. */
const [BASE_STAMPS, BOX_STAMPS] = [1_000_000, 2_000_000];

export async function makeChain(folder: string): Promise<Chain> {
  const [base, box, overlay] = [join(folder, "base.img"), join(folder, "box.img"), join(folder, "web.qcow2")];
  const stamps = Uint32Array.from({ length: DISK_BLOCKS }, (_, block) =>
    block < 2 ? block : block < BASE_BLOCKS ? BASE_STAMPS + block : 0,
  );
  const disk = bytesOf(stamps);
  (await assembleSector(join(import.meta.dirname, "boot-sector.S"))).copy(disk);
  mkdirSync(folder);
  writeFileSync(base, disk);

  const changed = Uint32Array.from({ length: BOX.end - BOX.start }, (_, index) => BOX_STAMPS + index);
  const [offset, length] = [BOX.start * BLOCK_SIZE_BYTES, bytesOf(changed).length];
  bytesOf(changed).copy(disk, offset);
  writeFileSync(`${box}.data`, disk.subarray(offset, offset + length));
  execFileSync("qemu-img", ["create", "-q", "-f", "qcow2", "-b", base, "-F", "raw", box]);
  execFileSync("qemu-io", ["-f", "qcow2", "-c", `write -q -s ${box}.data ${offset} ${length}`, box]);
  rmSync(`${box}.data`);

  execFileSync("qemu-img", ["create", "-q", "-f", "qcow2", "-b", basename(box), "-F", "qcow2", overlay]);
  return {
    overlay,
    stamps: stampsOf(disk),
    bases: new Map([base, box].map((path) => [path, sha256Of(path)])),
  };
}

/** The operator's base images are as they were made. */
export function checkBases({ bases }: Pick<Chain, "bases">): void {
  for (const [path, sha256] of bases) {
    if (!existsSync(path)) throw new Fault("layer-lost", `${path} is gone`);
    if (sha256Of(path) !== sha256) throw new Fault("layer-changed", `${path} has another SHA-256`);
  }
}

/** Below this folder, each layer has the SHA-256 in its name, and each backing file that a header names exists. */
export function checkLayersIn(folder: string): void {
  for (const entry of readdirSync(folder, { recursive: true, withFileTypes: true })) {
    const path = join(entry.parentPath, entry.name);
    if (formatOfLayerName(entry.name) !== undefined && !entry.name.includes(sha256Of(path)))
      throw new Fault("layer-changed", `${path} has another SHA-256`);
    // Only the daemon reads points that it has set aside, and it finds their layers beside the VM's disks.
    if (basename(entry.parentPath).startsWith(SET_ASIDE_PREFIX)) continue;
    const backing = entry.name.endsWith(".qcow2") && existsSync(path) && readQcow2Header(path)?.backing;
    if (backing && !existsSync(resolve(dirname(path), backing)))
      throw new Fault("layer-lost", `${path} names ${backing}, which is gone`);
  }
}

function sha256Of(path: string): string {
  return hash("sha256", readFileSync(path));
}
