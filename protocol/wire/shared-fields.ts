/** Fields that occur in messages of both directions, and their limits. */

import { ProtocolError } from "../errors.ts";
import { HASH_REGION_BLOCKS, PROTOCOL_VERSION } from "../limits.ts";
import type { HashLevel } from "../messages.ts";
import type { FieldReader, FieldWriter, Range, VbdShape } from "./fields.ts";

/** The longest id of a migration, a VM, a host or a session, in characters. */
export const ID_LENGTH_MAX = 256;

/** The longest code that names a refusal or a failure, in characters. */
export const CODE_LENGTH_MAX = 64;

/** The values that a generation (the VM's time on one host) may have. The first one is 1. */
export const GENERATION: Range = { min: 1, max: Number.MAX_SAFE_INTEGER - 1 };

export const HASH_LEVEL = { region: 1, block: 2, "sparse-region": 3 } as const satisfies Record<
  HashLevel,
  number
>;

/**
 * Reads the protocol's version, and throws if it is not ours. The version comes first in the first message of each
 * direction, because other versions may define the later fields differently.
 */
export function readVersion(from: FieldReader): number {
  const theirs = from.integer("version", { min: 0, max: 0xffff });
  if (theirs === PROTOCOL_VERSION) return theirs;
  throw new ProtocolError({ code: "PROTOCOL_VERSION_MISMATCH", ours: PROTOCOL_VERSION, theirs });
}

/** Writes a list with one item for each disk of the VM, in their order. */
export function writePerVbd<T>(to: FieldWriter, items: readonly T[], write: (item: T) => void): void {
  to.integer(items.length);
  for (const item of items) write(item);
}

export function readPerVbd<T>(from: FieldReader, field: string, read: () => T): T[] {
  const count = from.vbds.length;
  if (from.integer(field) !== count)
    throw from.wrong(field, "the list does not have one entry for each disk");
  return Array.from({ length: count }, read);
}

/** Returns how many digests a disk has: one for each block, or one for each region. */
export function digestCountOf({ blockCount }: VbdShape, level: HashLevel): number {
  return level === "block" ? blockCount : Math.ceil(blockCount / HASH_REGION_BLOCKS);
}
