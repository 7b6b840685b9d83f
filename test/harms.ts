/** The ways in which tests damage each file of a data folder in turn. */

import { ftruncateSync, readdirSync, readFileSync, statSync, writeSync } from "node:fs";
import { join } from "node:path";
import { flipBit, silently } from "./rot.ts";
import type { Random } from "./storage/random.ts";

export const HARMS = ["flip", "zero", "cut"] as const;
const SECTOR_BYTES = 512;

/** Leaves out empty files. */
export function filesBelow(folder: string): string[] {
  return readdirSync(folder, { recursive: true, withFileTypes: true })
    .filter((entry) => entry.isFile())
    .map(({ parentPath, name }) => join(parentPath, name))
    .filter((path) => statSync(path).size > 0)
    .sort();
}

/** Flips a bit, zeroes a sector, or cuts the file off, at a byte that is not zero if there is one. */
export function harm(path: string, kind: (typeof HARMS)[number], random: Random): void {
  const bytes = readFileSync(path);
  let offset = random.below(bytes.length);
  for (let tries = 0; bytes[offset] === 0 && tries < 10_000; tries++) offset = random.below(bytes.length);
  const sector = offset - (offset % SECTOR_BYTES);
  const zeroes = Buffer.alloc(Math.min(SECTOR_BYTES, bytes.length - sector));
  if (kind === "flip") flipBit(path, offset, random.below(8));
  else if (kind === "zero") silently(path, (fd) => writeSync(fd, zeroes, 0, zeroes.length, sector));
  else silently(path, (fd) => ftruncateSync(fd, offset));
}

export function putBack(path: string, bytes: Uint8Array): void {
  silently(path, (fd) => {
    writeSync(fd, bytes, 0, bytes.length, 0);
    ftruncateSync(fd, bytes.length);
  });
}
