/**
 * The list of active regions in the file of a dirty log. A region is active while guests write to it and the marks of
 * single blocks may not be on disk yet (see `DirtyLog`). The list is stored in eight sectors:
 *
 *     0                      504         508      512
 *    +----------------------+-----------+--------+
 *    | 126 × (region + 1)   | generation| crc32  |   × 8; an empty slot is 0; integers are little-endian
 *    +----------------------+-----------+--------+
 *
 * The last slot may hold `ALL_REGIONS`. Each sector is valid by itself: on a loss of power a disk writes a sector
 * wholly or not at all.
 */

import { crc32 } from "node:zlib";
import type { ByteFile } from "../files/byte-file.ts";

const SECTOR_BYTES = 512;
const SECTORS = 8;
const SLOTS_PER_SECTOR = 126;
const GENERATION_AT = 504;
const SUM_AT = 508;

export const ACTIVITY_AREA_BYTES = SECTORS * SECTOR_BYTES;
/** How many regions the list has room for. The last slot is not counted: it is reserved for `ALL_REGIONS`. */
export const ACTIVITY_SLOTS_MAX = SECTORS * SLOTS_PER_SECTOR - 1;
const ALL_SLOT = ACTIVITY_SLOTS_MAX;
/** Stored in place of a region's number: the guest may have written anywhere. No real region has this number. */
export const ALL_REGIONS = 0xffff_fffe;

export class ActivityArea {
  readonly #file: ByteFile;
  readonly #offset: number;
  readonly #slots = new Uint32Array(ACTIVITY_SLOTS_MAX + 1);

  constructor(file: ByteFile, options: { offset: number }) {
    this.#file = file;
    this.#offset = options.offset;
  }

  /**
   * Reads the list of active regions (parts of 4 MiB in which a guest was writing) from the file. Returns undefined if
   * a sector is damaged, or was written in another generation (the VM's time on one host).
   */
  load(generation: number): Set<number> | undefined {
    const regions = new Set<number>();
    const bytes = Buffer.alloc(ACTIVITY_AREA_BYTES);
    this.#file.pread(this.#offset, bytes);
    for (let sector = 0; sector < SECTORS; sector++) {
      const part = bytes.subarray(sector * SECTOR_BYTES, (sector + 1) * SECTOR_BYTES);
      if (part.readUInt32LE(SUM_AT) !== crc32(part.subarray(0, SUM_AT))) return undefined;
      if (part.readUInt32LE(GENERATION_AT) !== generation >>> 0) return undefined;
      for (let slot = 0; slot < SLOTS_PER_SECTOR; slot++) {
        const value = part.readUInt32LE(slot * 4);
        if (value !== 0) regions.add(value - 1);
      }
    }
    return regions;
  }

  /**
   * Puts a region into a slot of the list of active regions, or empties the slot. Changes memory only; `store` writes
   * the list to the file.
   */
  set(slot: number, region: number | undefined): void {
    this.#slots[slot] = region === undefined ? 0 : region + 1;
  }

  /**
   * Marks all regions as active at once, or removes that mark; single regions keep their slots. Changes memory only;
   * `store` writes it to the file.
   */
  setAll(isActive: boolean): void {
    this.set(ALL_SLOT, isActive ? ALL_REGIONS : undefined);
  }

  clear(): void {
    this.#slots.fill(0);
  }

  /** Writes the list of active regions to the file. The caller must flush the file. */
  store(generation: number): void {
    const bytes = Buffer.alloc(ACTIVITY_AREA_BYTES);
    for (let sector = 0; sector < SECTORS; sector++) {
      const part = bytes.subarray(sector * SECTOR_BYTES, (sector + 1) * SECTOR_BYTES);
      for (let slot = 0; slot < SLOTS_PER_SECTOR; slot++) {
        part.writeUInt32LE(this.#slots[sector * SLOTS_PER_SECTOR + slot]!, slot * 4);
      }
      part.writeUInt32LE(generation >>> 0, GENERATION_AT);
      part.writeUInt32LE(crc32(part.subarray(0, SUM_AT)), SUM_AT);
    }
    this.#file.pwrite(this.#offset, bytes);
  }
}
