/** Reads and writes the records of an export file: a sealed head, and the sealed data of its pieces. */

import { createHash } from "node:crypto";
import { quietly } from "../../../protocol/errors.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, byteRangeOf } from "../../../protocol/units.ts";
import { errnoOf } from "../../../storage/errors.ts";
import { HAS_ZSTD, isCompressible, pack, unpack } from "../../data/transfer/packing/zstd.ts";
import {
  blockDigests,
  type Contents,
  FOOTER_BYTES,
  FRAME_BYTES,
  fits,
  HEAD_BYTES_MAX,
  Head,
  type Piece,
  type PieceHead,
  pieceHeadOf,
  RECORD_MARK,
  type StoredPiece,
  sizesOf,
} from "../../formats/export/format.ts";
import { badFile } from "./file-errors.ts";
import type { PartedFile } from "./parted-file.ts";
import { PREAMBLE_BYTES, readPreamble, type Seal, TAG_BYTES } from "./seal.ts";

/** A piece in the file. `place`: the number to pass to `Seal.open` for its data. `at`: the offset of its data. */
export type PlacedPiece = { head: PieceHead; stored: StoredPiece; place: number; at: number };
/** A record as it was read from the file. `end`: where the next record begins. */
export type StoredRecord = { head: Head; tag: Buffer; pieces: PlacedPiece[]; end: number };
export type PackedPiece = Omit<StoredPiece, "bytes" | "tag"> & { octets: Uint8Array };

const ZSTD_LEVEL = 1;
const SEARCH_BYTES = 256 * BLOCK_SIZE_BYTES;

export class Records {
  readonly file: PartedFile;
  readonly seal: Seal;
  /** The VM's description from the file's first record. */
  readonly contents: Contents;
  readonly #sizes: readonly number[];

  constructor(file: PartedFile, seal: Seal, contents: Contents) {
    this.file = file;
    this.seal = seal;
    this.contents = contents;
    this.#sizes = sizesOf(contents);
  }

  /**
   * Reads the beginning of a file. `passphrase` is only called if the file is encrypted. `anew`: the remedy for a file
   * that cannot be used at all. Throws COURIER_FILE.
   */
  static async open(
    file: PartedFile,
    { passphrase, anew }: { passphrase(): Promise<string>; anew: string },
  ): Promise<{ records: Records; first: StoredRecord }> {
    const { path } = file;
    const preamble = readPreamble(await file.read(0, PREAMBLE_BYTES));
    if (preamble.kind === "foreign") throw badFile(path, "it was not written by `sojourn export`", anew);
    if (preamble.kind === "newer") {
      const reason = `the file has version ${preamble.version} of the format, which this Sojourn does not know`;
      throw badFile(path, reason, "install the version of Sojourn that has exported it");
    }
    const damaged = badFile(path, "the file's beginning is damaged or cut short", anew);
    if (preamble.kind !== "ours") throw damaged;
    const seal = await preamble.unlock(preamble.isEncrypted ? await passphrase() : undefined);
    if (seal === undefined)
      throw badFile(path, "the passphrase is wrong", "give the passphrase with which it was exported");
    const first = await readRecord(file, seal, PREAMBLE_BYTES);
    if (first?.head.type !== "begin") throw damaged;
    return { records: new Records(file, seal, first.head.contents), first };
  }

  /** Returns the record at this offset; undefined if its head is damaged, or the file ends before its data does. */
  async at(offset: number): Promise<StoredRecord | undefined> {
    const record = await readRecord(this.file, this.seal, offset);
    return record?.pieces.every(({ head }) => fits(head, this.#sizes)) ? record : undefined;
  }

  /**
   * Returns the record that completes the file; undefined if the export was not finished, or the file was truncated.
   */
  async last(): Promise<Extract<Head, { type: "end" }> | undefined> {
    const { sizeBytes } = this.file;
    const footer = await readOrNothing(this.file, sizeBytes - FOOTER_BYTES, FOOTER_BYTES);
    const offset = footer.length === FOOTER_BYTES ? Number(footer.readBigUInt64BE()) : sizeBytes;
    const record = offset < sizeBytes ? await this.at(offset) : undefined;
    return record?.head.type === "end" && record.end + FOOTER_BYTES === sizeBytes ? record.head : undefined;
  }

  /** Returns the offset of the first intact record after `offset`; undefined if there is none. */
  async after(offset: number): Promise<number | undefined> {
    for (let from = offset + 1; from < this.file.sizeBytes; from += SEARCH_BYTES) {
      const octets = await readOrNothing(this.file, from, SEARCH_BYTES + RECORD_MARK.length - 1);
      for (let at = octets.indexOf(RECORD_MARK); at >= 0; at = octets.indexOf(RECORD_MARK, at + 1))
        if ((await this.at(from + at)) !== undefined) return from + at;
    }
    return undefined;
  }

  /** Returns the blocks of a piece; undefined if one of them is damaged. */
  async dataOf({ head, stored, place, at }: PlacedPiece): Promise<Uint8Array | undefined> {
    const sealed = await readOrNothing(this.file, at, stored.bytes);
    const octets = this.seal.open(sealed, place);
    if (octets === undefined || sealed.subarray(-TAG_BYTES).toString("base64") !== stored.tag)
      return undefined;
    const vbdBytes = this.#sizes[head.vbd]!;
    const sizeBytes = head.runs.reduce((sum, run) => sum + byteRangeOf(run, vbdBytes).length, 0);
    const data = stored.isPacked
      ? await unpack({ type: "packed", sizeBytes, data: octets }).catch(() => undefined)
      : octets;
    return data?.length === sizeBytes && blockDigests(data).equals(head.digests) ? data : undefined;
  }

  /** Returns the bytes of a record at this offset, and its tag. */
  encode(head: Head, offset: number): { octets: Buffer; tag: Buffer } {
    const sealed = this.seal.close(Buffer.from(JSON.stringify(head)), offset);
    const frame = Buffer.concat([RECORD_MARK], FRAME_BYTES);
    frame.writeUInt32BE(sealed.length, RECORD_MARK.length);
    return { octets: Buffer.concat([frame, sealed]), tag: sealed.subarray(-TAG_BYTES) };
  }

  encodeBlocks(packed: readonly PackedPiece[], offset: number): { octets: Buffer; tag: Buffer } {
    const data = packed.map(({ octets }, index) => this.seal.close(octets, offset + 1 + index));
    const pieces = packed.map(({ octets: _octets, ...piece }, index) => {
      const sealed = data[index]!;
      return { ...piece, bytes: sealed.length, tag: sealed.subarray(-TAG_BYTES).toString("base64") };
    });
    const { octets, tag } = this.encode({ type: "blocks", pieces }, offset);
    return { octets: Buffer.concat([octets, ...data]), tag };
  }
}

export async function packPiece({ vbd, runs, zeroes, data }: Piece): Promise<PackedPiece> {
  const plain = Buffer.from(data.buffer, data.byteOffset, data.length);
  const packing = HAS_ZSTD && plain.length > 0 && isCompressible(plain) ? pack(plain, ZSTD_LEVEL) : undefined;
  const digests = blockDigests(data).toString("base64");
  const packed = await packing;
  const pairs = (all: readonly BlockRun[]): StoredPiece["runs"] =>
    all.map(({ start, count }) => [start, count]);
  const blocks = { vbd, runs: pairs(runs), zeroes: pairs(zeroes), digests };
  return { ...blocks, isPacked: packed !== undefined, octets: packed ?? plain };
}

/** A digest of the tags of all records so far. It shows that the parts of a file are from the same attempt. */
export function chained(chain: string, tag: Buffer): string {
  return createHash("sha256").update(Buffer.from(chain, "base64")).update(tag).digest("base64");
}

async function readRecord(file: PartedFile, seal: Seal, offset: number): Promise<StoredRecord | undefined> {
  const frame = await readOrNothing(file, offset, FRAME_BYTES);
  if (frame.length < FRAME_BYTES || !frame.subarray(0, RECORD_MARK.length).equals(RECORD_MARK))
    return undefined;
  const length = frame.readUInt32BE(RECORD_MARK.length);
  if (length > HEAD_BYTES_MAX) return undefined;
  const sealed = await readOrNothing(file, offset + FRAME_BYTES, length);
  const head = parsedHead(seal.open(sealed, offset));
  if (head === undefined) return undefined;
  let end = offset + FRAME_BYTES + length;
  const pieces = (head.type === "blocks" ? head.pieces : []).map((stored, index) => {
    end += stored.bytes;
    return { head: pieceHeadOf(stored), stored, place: offset + 1 + index, at: end - stored.bytes };
  });
  return end > file.sizeBytes ? undefined : { head, tag: sealed.subarray(-TAG_BYTES), pieces, end };
}

function parsedHead(text: Buffer | undefined): Head | undefined {
  return quietly(() => text && Head.parse(JSON.parse(text.toString())));
}

/** A sector that the disk cannot read counts as damage. */
function readOrNothing(file: PartedFile, offset: number, length: number): Promise<Buffer> {
  return file.read(offset, length).catch((error: unknown) => {
    if (errnoOf(error) === "EIO") return Buffer.alloc(0);
    throw error;
  });
}
