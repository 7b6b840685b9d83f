/**
 * The records of an undo log. Each holds the old contents of some blocks. All integers are little-endian.
 *
 *     0       8         12             16            20              24         28          32           40    56
 *    +-------+---------+--------------+-------------+---------------+----------+-----------+------------+-----+-----------+
 *    | magic | version | header crc32 | headerBytes | contents crc32 | sequence | dataBytes | blockCount | log | zeroBytes |
 *    +-------+---------+--------------+-------------+---------------+----------+-----------+------------+-----+-----------+
 *    | at 60: sumBytes | the set of blocks with contents | the set of blocks that were zero | sums | zeroes to a page   |
 *    | from headerBytes: the contents, 4 KiB for each block in ascending order                                          |
 *
 * `sums` are those that the replica had stored for the blocks with contents, so a block that was damaged before it was
 * saved still shows. Earlier releases write none, and skip them.
 *
 * `log` is a random number that all records of a log have in common, and `sequence` counts them from 0. So the remains
 * of an earlier log, or contents of a guest that look like a record, are never taken for the next record.
 */

import { crc32 } from "node:zlib";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES } from "../../protocol/units.ts";
import type { ByteFile } from "../files/byte-file.ts";
import { decodeSums, encodeSums } from "../sums/block-sum.ts";

const MAGIC = "SJundolg";
const VERSION = 1;
const SETS_AT = 64;
/** Records and contents begin at multiples of this, so that a write never changes the page of an earlier record. */
export const RECORD_UNIT_BYTES = 4096;

export type UndoRecord = {
  /** Random bytes, as a text of `LOG_ID_BYTES` hexadecimal pairs. */
  log: string;
  sequence: number;
  /** Blocks whose contents follow the header. */
  data: BlockBitmap;
  /** Blocks that were all zero, and have no contents in the file. */
  zeroes: BlockBitmap;
  contentsCrc32: number;
  /** A checksum for each block of `data`; empty if none were saved. */
  sums: Uint32Array;
};

/** Where a record is in the file. */
export type PlacedRecord = UndoRecord & { start: number; contentsAt: number; end: number };

export const LOG_ID_BYTES = 16;

/** Returns how long the header of a record with these blocks is. */
export function headerBytesOf({ data, zeroes, sums }: Pick<UndoRecord, "data" | "zeroes" | "sums">): number {
  const bytes = SETS_AT + data.encode().length + zeroes.encode().length + sums.byteLength;
  return Math.ceil(bytes / RECORD_UNIT_BYTES) * RECORD_UNIT_BYTES;
}

export function encodeUndoHeader(record: UndoRecord): Uint8Array {
  const [data, zeroes] = [record.data.encode(), record.zeroes.encode()];
  const bytes = Buffer.alloc(headerBytesOf(record));
  bytes.write(MAGIC, 0, "latin1");
  bytes.writeUInt32LE(VERSION, 8);
  bytes.writeUInt32LE(bytes.length, 16);
  bytes.writeUInt32LE(record.contentsCrc32, 20);
  bytes.writeUInt32LE(record.sequence, 24);
  bytes.writeUInt32LE(data.length, 28);
  bytes.writeBigUInt64LE(BigInt(record.data.blockCount), 32);
  bytes.write(record.log, 40, "hex");
  bytes.writeUInt32LE(zeroes.length, 56);
  bytes.writeUInt32LE(record.sums.byteLength, 60);
  bytes.set(data, SETS_AT);
  bytes.set(zeroes, SETS_AT + data.length);
  bytes.set(encodeSums(record.sums), SETS_AT + data.length + zeroes.length);
  bytes.writeUInt32LE(crc32(bytes), 12);
  return bytes;
}

/** Reads the header of the record that begins at `start`. Undefined if there is no complete one. */
export function readUndoHeader(file: ByteFile, start: number): PlacedRecord | undefined {
  const fileBytes = file.size();
  const first = Buffer.alloc(RECORD_UNIT_BYTES);
  if (start + first.length > fileBytes) return undefined;
  file.pread(start, first);
  if (first.toString("latin1", 0, 8) !== MAGIC || first.readUInt32LE(8) !== VERSION) return undefined;
  const headerBytes = first.readUInt32LE(16);
  if (headerBytes < first.length || start + headerBytes > fileBytes) return undefined;
  const bytes = Buffer.alloc(headerBytes);
  file.pread(start, bytes);
  const sum = bytes.readUInt32LE(12);
  bytes.writeUInt32LE(0, 12);
  if (crc32(bytes) !== sum) return undefined;
  const blockCount = Number(bytes.readBigUInt64LE(32));
  const zeroesAt = SETS_AT + bytes.readUInt32LE(28);
  const data = BlockBitmap.decode(bytes.subarray(SETS_AT, zeroesAt), blockCount);
  const sumsAt = zeroesAt + bytes.readUInt32LE(56);
  const zeroes = BlockBitmap.decode(bytes.subarray(zeroesAt, sumsAt), blockCount);
  const contentsAt = start + headerBytes;
  return {
    log: bytes.toString("hex", 40, 40 + LOG_ID_BYTES),
    sequence: bytes.readUInt32LE(24),
    data,
    zeroes,
    contentsCrc32: bytes.readUInt32LE(20),
    sums: decodeSums(bytes.subarray(sumsAt, sumsAt + bytes.readUInt32LE(60))),
    start,
    contentsAt,
    end: contentsAt + data.population * BLOCK_SIZE_BYTES,
  };
}
