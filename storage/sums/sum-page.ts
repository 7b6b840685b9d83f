/**
 * A page of a sum file: 4 KiB, with the sums of 1,016 blocks. It has eight sectors, because a loss of power may tear a
 * page between them:
 *
 *    | 127 sums, little-endian | CRC-32 of these 508 bytes, begun with the seal's id plus the sector's number |
 */

import { crc32, encodeSums, SUM_UNKNOWN } from "./block-sum.ts";

export const PAGE_BYTES = 4096;
const SECTORS = 8;
const SECTOR_SUMS = 127;
const SECTOR_WORDS = SECTOR_SUMS + 1;
export const PAGE_SUMS = SECTORS * SECTOR_SUMS;

type Place = { id: number; page: number };

export function encodePage(sums: Uint32Array, place: Place, words: Uint32Array): void {
  for (let sector = 0; sector < SECTORS; sector++) {
    const part = sums.subarray(sector * SECTOR_SUMS, (sector + 1) * SECTOR_SUMS);
    words.set(part, sector * SECTOR_WORDS);
    words[sector * SECTOR_WORDS + SECTOR_SUMS] = crcOf(part, place, sector);
  }
}

/** Decodes a page into `sums`. Returns the number of invalid sectors, whose checksums become unknown. */
export function decodePage(words: Uint32Array, place: Place, sums: Uint32Array): number {
  let invalid = 0;
  for (let sector = 0; sector < SECTORS; sector++) {
    const part = words.subarray(sector * SECTOR_WORDS, sector * SECTOR_WORDS + SECTOR_SUMS);
    if (crcOf(part, place, sector) !== words[sector * SECTOR_WORDS + SECTOR_SUMS]) {
      part.fill(SUM_UNKNOWN);
      invalid++;
    }
    sums.set(part, sector * SECTOR_SUMS);
  }
  return invalid;
}

function crcOf(sums: Uint32Array, { id, page }: Place, sector: number): number {
  return crc32(encodeSums(sums), (id + page * SECTORS + sector) >>> 0);
}
