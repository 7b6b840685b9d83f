/**
 * The contents of disks. The guest makes each block that it writes from a number of its own, a stamp. So a list of
 * stamps describes a disk byte for byte.
 */

import { hash } from "node:crypto";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";

/** The stamps of each disk, by the disk's name. Stamp 0 is a block of zeroes. */
export type Contents = ReadonlyMap<string, Uint32Array>;

/** Any other block, such as the boot sector's, has a stamp from here on, which comes from its hash. */
const GARBAGE = 0x8000_0000;
/** Stands for an image that `qemu-img` cannot read. */
export const UNREADABLE = 0x7fff_ffff;
/**
 * Is added to the stamp of a block that `spoiltBytesOf` has made. Such a block counts as equal to the sound one, so that
 * a week can go on with it. sound-copies.ts checks where it may be.
 */
const SPOILT = 0x4000_0000;
const SPOILT_WORD = 512;
/** Word n of a block is the stamp times factor n. The first factor is 1, and the others keep it from being compressed. */
const FACTORS = Uint32Array.from({ length: BLOCK_SIZE_BYTES / 4 }, (_, word) =>
  word === 0 ? 1 : hash("sha256", String(word), "buffer").readUInt32BE() | 1,
);

export function bytesOf(stamps: Uint32Array): Buffer {
  const words = new Uint32Array(stamps.length * FACTORS.length);
  for (let at = 0; at < words.length; at++)
    words[at] = Math.imul(stamps[Math.floor(at / FACTORS.length)]!, FACTORS[at % FACTORS.length]!);
  return Buffer.from(words.buffer);
}

/** Returns the block of this stamp with one wrong word. */
export function spoiltBytesOf(stamp: number): Buffer {
  const bytes = bytesOf(Uint32Array.of(stamp));
  const words = new Int32Array(bytes.buffer);
  words[SPOILT_WORD] = ~words[SPOILT_WORD]!;
  return bytes;
}

/** Returns the stamp that a block had before it was spoilt. Any other stamp stays as it is. */
export function soundStampOf(stamp: number): number {
  return stamp >= SPOILT && stamp < UNREADABLE ? stamp - SPOILT : stamp;
}

export function stampsOf(image: Buffer): Uint32Array {
  const words = new Int32Array(image.buffer, image.byteOffset, Math.floor(image.length / 4));
  return Uint32Array.from({ length: Math.ceil(image.length / BLOCK_SIZE_BYTES) }, (_, block) => {
    const first = block * FACTORS.length;
    const stamp = words[first] ?? 0;
    const isSpoilt = words[first + SPOILT_WORD] === ~Math.imul(stamp, FACTORS[SPOILT_WORD]!);
    for (let word = 0; word < FACTORS.length; word++)
      if (words[first + word] !== Math.imul(stamp, FACTORS[word]!) && !(isSpoilt && word === SPOILT_WORD))
        return garbageAt(image, block);
    return isSpoilt ? stamp + SPOILT : stamp;
  });
}

function garbageAt(image: Buffer, block: number): number {
  const bytes = image.subarray(block * BLOCK_SIZE_BYTES, (block + 1) * BLOCK_SIZE_BYTES);
  return GARBAGE | hash("sha256", bytes, "buffer").readUInt32BE();
}

/**
 * Names the first block that differs; undefined if none does. A missing disk and the blocks beyond a disk's end count
 * as zeroes, because an old recovery point gets the VM's newest disks and sizes.
 */
export function differenceOf(found: Contents, expected: Contents): string | undefined {
  for (const name of new Set([...found.keys(), ...expected.keys()])) {
    const [is, should] = [found.get(name) ?? [], expected.get(name) ?? []];
    for (let block = 0; block < Math.max(is.length, should.length); block++) {
      const [stamp = 0, wanted = 0] = [is[block], should[block]];
      if (soundStampOf(stamp) !== soundStampOf(wanted))
        return `block ${block} of ${name} has ${nameOf(stamp)}, not ${nameOf(wanted)}`;
    }
  }
  return undefined;
}

export function isSame(one: Contents, other: Contents): boolean {
  return differenceOf(one, other) === undefined;
}

function nameOf(stamp: number): string {
  if (stamp === UNREADABLE) return "nothing that qemu-img can read";
  return stamp === 0 ? "zeroes" : stamp >= GARBAGE ? "garbage" : `stamp ${stamp}`;
}
