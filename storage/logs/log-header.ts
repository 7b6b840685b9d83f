/**
 * The first sector of a disk's durable logs. All integers are little-endian.
 *
 *     0          8         12        16           24           32      36      40
 *    +----------+---------+---------+------------+------------+-------+-------+
 *    | magic    | version | crc32   | blockCount | generation | state | scale |
 *    +----------+---------+---------+------------+------------+-------+-------+
 *    | 1 + 63 bytes boot id | 1 + 127 bytes owner | 4 annexBytes | 4 annexCrc32 | 8 tailBlocks | 4 hasIndex |
 *    | 8 markedBlocks | zeroes
 *
 * The checksum covers the whole sector, with the checksum itself as zero. A disk writes a sector wholly or not at
 * all, so a header that does not match is foreign or damaged.
 *
 * Version 2 adds `tailBlocks`. A header without tail blocks is written as version 1, which older releases can read.
 */

import { crc32 } from "node:zlib";
import { assert } from "../../protocol/errors.ts";
import type { ByteFile } from "../files/byte-file.ts";

export const LOG_HEADER_BYTES = 512;
const VERSIONS = { plain: 1, withTail: 2 } as const;

/**
 * `making`: the log was being created, and is not complete. `failed`: a flush failed, so data may be lost. `begun`
 * and `marked` are used only by `PresenceLog`, which explains them.
 */
const STATES = ["making", "open", "clean", "failed", "begun", "marked"] as const;

export type LogHeader = {
  /** Eight ASCII characters that name the kind of log. */
  magic: string;
  blockCount: number;
  generation: number;
  state: (typeof STATES)[number];
  /** For a dirty log, how many blocks a region has (see `DirtyLog`); for other logs 0. */
  scale: number;
  /** The kernel's boot in which the log was written; its page cache survives only within that boot. */
  bootId: string;
  /**
   * Names the tracker (a record of a guest's writes outside this process) or the migration that the log belongs to;
   * may be empty.
   */
  owner: string;
  /** Further data that was written with this header elsewhere in the file; complete if the checksum matches. */
  annex?: { sizeBytes: number; crc32: number };
  /** Number of blocks at the disk's end that have no bits in the log's map; they count as set. */
  tailBlocks?: number;
  /**
   * Whether the map in a dirty log has an index. Older releases do not know the index, and would leave it outdated.
   * They clear this field whenever they write to the log.
   */
  hasIndex?: boolean;
  /**
   * How many blocks a dirty log had when this header was written. Marks are only added, so a log with fewer is damaged.
   * Older releases write 0.
   */
  markedBlocks?: number;
};

const BOOT_ID_AT = 40;
const OWNER_AT = BOOT_ID_AT + 64;
const ANNEX_AT = OWNER_AT + 128;
const TAIL_AT = ANNEX_AT + 8;
const INDEX_AT = TAIL_AT + 8;
const MARKED_AT = INDEX_AT + 4;

export function encodeLogHeader(header: LogHeader): Uint8Array {
  const bytes = Buffer.alloc(LOG_HEADER_BYTES);
  assert(header.magic.length === 8);
  bytes.write(header.magic, 0, "latin1");
  const { tailBlocks = 0 } = header;
  bytes.writeUInt32LE(tailBlocks === 0 ? VERSIONS.plain : VERSIONS.withTail, 8);
  bytes.writeBigUInt64LE(BigInt(header.blockCount), 16);
  bytes.writeBigUInt64LE(BigInt(header.generation), 24);
  bytes.writeUInt32LE(STATES.indexOf(header.state), 32);
  bytes.writeUInt32LE(header.scale, 36);
  writeText(bytes, BOOT_ID_AT, header.bootId, 63);
  writeText(bytes, OWNER_AT, header.owner, 127);
  bytes.writeUInt32LE(header.annex?.sizeBytes ?? 0, ANNEX_AT);
  bytes.writeUInt32LE(header.annex?.crc32 ?? 0, ANNEX_AT + 4);
  bytes.writeBigUInt64LE(BigInt(tailBlocks), TAIL_AT);
  bytes.writeUInt32LE(header.hasIndex ? 1 : 0, INDEX_AT);
  bytes.writeBigUInt64LE(BigInt(header.markedBlocks ?? 0), MARKED_AT);
  bytes.writeUInt32LE(crc32(bytes), 12);
  return bytes;
}

/** Decodes the header of a log. If the bytes are no valid header of this kind of log, returns the reason as a text. */
export function decodeLogHeader(sector: Uint8Array, magic: string): LogHeader | string {
  const bytes = Buffer.from(sector);
  if (bytes.toString("latin1", 0, 8) !== magic) return "it is not a log of the expected kind";
  const version = bytes.readUInt32LE(8);
  if (version < VERSIONS.plain || version > VERSIONS.withTail)
    return `it has format version ${version}, and this Sojourn reads up to version ${VERSIONS.withTail}`;
  const sum = bytes.readUInt32LE(12);
  bytes.writeUInt32LE(0, 12);
  if (crc32(bytes) !== sum) return "its header is damaged";
  const state = STATES[bytes.readUInt32LE(32)];
  if (state === undefined) return "its header is damaged";
  return {
    magic,
    blockCount: Number(bytes.readBigUInt64LE(16)),
    generation: Number(bytes.readBigUInt64LE(24)),
    state,
    scale: bytes.readUInt32LE(36),
    bootId: readText(bytes, BOOT_ID_AT),
    owner: readText(bytes, OWNER_AT),
    annex: { sizeBytes: bytes.readUInt32LE(ANNEX_AT), crc32: bytes.readUInt32LE(ANNEX_AT + 4) },
    tailBlocks: Number(bytes.readBigUInt64LE(TAIL_AT)),
    hasIndex: bytes.readUInt32LE(INDEX_AT) === 1,
    markedBlocks: Number(bytes.readBigUInt64LE(MARKED_AT)),
  };
}

/** The fields that a log's header should have. Without `owner`, any owner is accepted. */
export type ExpectedHeader = Omit<LogHeader, "owner"> & { owner?: string };

/** Reads the header of the log in `file`. Returns the reason, as a text, if it is not the expected one. */
export function readLogHeader(file: ByteFile, expected: ExpectedHeader): LogHeader | string {
  const fileBytes = file.size();
  if (fileBytes < LOG_HEADER_BYTES) return `it has only ${fileBytes} bytes`;
  const sector = new Uint8Array(LOG_HEADER_BYTES);
  file.pread(0, sector);
  const header = decodeLogHeader(sector, expected.magic);
  return typeof header === "string" ? header : (headerMismatch(header, expected) ?? header);
}

/**
 * Describes the first field that is not as expected; undefined if there is none. If the disk has grown, its log may
 * have fewer blocks.
 */
function headerMismatch(header: LogHeader, expected: ExpectedHeader): string | undefined {
  for (const field of ["blockCount", "generation", "scale", "owner"] as const) {
    const want = expected[field];
    if (field === "blockCount" && header.blockCount < expected.blockCount) continue;
    if (want !== undefined && header[field] !== want) {
      return `its ${field} is ${JSON.stringify(header[field])} and not ${JSON.stringify(want)}`;
    }
  }
  return undefined;
}

function writeText(bytes: Buffer, at: number, text: string, lengthMax: number): void {
  const length = Buffer.byteLength(text);
  assert(length <= lengthMax, "a boot id or owner is too long for the header");
  bytes[at] = length;
  bytes.write(text, at + 1);
}

function readText(bytes: Buffer, at: number): string {
  return bytes.toString("utf8", at + 1, at + 1 + bytes[at]!);
}
