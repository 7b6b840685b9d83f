/**
 * The blocks in which a new backup differs from an image, packed into one file. So they take only their own size, also
 * on a file system without holes, such as exFAT. The records are in the order of their offsets, and do not overlap:
 *
 *    | offset: 8 bytes | length: 4 bytes | 1 for zeroes, else 0: 4 bytes | the data, unless it is zeroes |
 *
 * A record of length 0 ends the file.
 */

import { createHash } from "node:crypto";
import { closeSync, fstatSync, statSync } from "node:fs";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import type { ByteRange } from "../../../storage/blocks/fd-block-store.ts";
import { storedSha256 } from "../../../storage/blocks/layer-file.ts";
import { ReadOnlyStore } from "../../../storage/blocks/read-only-store.ts";
import { zeroParts } from "../../../storage/blocks/zero-parts.ts";
import { fdatasyncLater, openFile, readFully, writeFully } from "../../../storage/files/byte-file.ts";
import { PIECE_BYTES, type TakeSpace } from "./image-blocks.ts";

const HEAD_BYTES = 16;

/** A changed range of the image. `at`: where the data is in the file; undefined for zeroes. */
type Change = ByteRange & { at: number | undefined };

export class ChangesWriter {
  /** -1 once closed, because the number may be another file's by then. */
  #fd: number;
  readonly #take: TakeSpace;
  readonly #hash = createHash("sha256");
  #sizeBytes = 0;

  /** Throws STORAGE_EXISTS. */
  constructor(path: string, take: TakeSpace) {
    this.#fd = openFile(path, "wx");
    this.#take = take;
  }

  /** Appends a change of at most `PIECE_BYTES`. Add changes in the order of their offsets. */
  add(offset: number, contents: Uint8Array): void {
    for (const { from, to, isZero } of zeroParts(contents)) {
      const head = Buffer.alloc(HEAD_BYTES);
      head.writeBigUInt64BE(BigInt(offset + from));
      head.writeUInt32BE(to - from, 8);
      head.writeUInt32BE(isZero ? 1 : 0, 12);
      this.#append(head);
      if (!isZero) this.#append(contents.subarray(from, to));
    }
  }

  /** Makes the file complete and durable. Returns its SHA-256. */
  async finish(): Promise<string> {
    this.#append(Buffer.alloc(HEAD_BYTES));
    await fdatasyncLater(this.#fd);
    return this.#hash.digest("hex");
  }

  close(): void {
    if (this.#fd !== -1) closeSync(this.#fd);
    this.#fd = -1;
  }

  #append(bytes: Uint8Array): void {
    this.#take(bytes.length);
    writeFully(this.#fd, this.#sizeBytes, bytes);
    this.#hash.update(bytes);
    this.#sizeBytes += bytes.length;
  }
}

export class Changes {
  /** -1 once closed, because the number may be another file's by then. */
  #fd: number;
  readonly #all: Change[] = [];

  /** False if the file is truncated, or its records are inconsistent. */
  readonly isComplete: boolean;

  /** Throws if the file is not complete. With `isSalvage`, takes the records before the fault instead. */
  constructor(path: string, { isSalvage = false } = {}) {
    this.#fd = openFile(path, "r");
    this.isComplete = this.#readHeads();
    if (this.isComplete || isSalvage) return;
    this.close();
    throw new Error(`${path} is damaged`);
  }

  #readHeads(): boolean {
    const { size } = fstatSync(this.#fd);
    const head = Buffer.alloc(HEAD_BYTES);
    for (let at = 0, end = 0; readFully(this.#fd, at, head) === HEAD_BYTES; ) {
      const [offset, length] = [Number(head.readBigUInt64BE()), head.readUInt32BE(8)];
      // A zeroed block looks like the end record, so also check that the file ends here.
      if (length === 0) return at + HEAD_BYTES === size;
      const isZero = head.readUInt32BE(12) === 1;
      const next = at + HEAD_BYTES + (isZero ? 0 : length);
      if (length > PIECE_BYTES || offset < end || next > size) break;
      this.#all.push({ offset, length, at: isZero ? undefined : at + HEAD_BYTES });
      [at, end] = [next, offset + length];
    }
    return false;
  }

  get ranges(): readonly ByteRange[] {
    return this.#all;
  }

  /** The ranges that get data, and so need space in the image. */
  get dataRanges(): ByteRange[] {
    return this.#all.filter(({ at }) => at !== undefined);
  }

  /** Writes the changes to the image, durably. May be repeated after an interruption. */
  async applyTo(image: BlockStore): Promise<void> {
    for (const change of this.#all) {
      if (change.at === undefined) await image.writeZeroes(change.offset, change.length, { mayUnmap: true });
      else await image.write(change.offset, this.#contentsOf(change));
    }
    await image.flush();
  }

  /** `target` has the image's bytes from `offset` on. Replaces those that have changed. */
  overlay(offset: number, target: Uint8Array): void {
    let [low, high] = [0, this.#all.length];
    while (low < high) {
      const middle = (low + high) >>> 1;
      if (this.#all[middle]!.offset + this.#all[middle]!.length <= offset) low = middle + 1;
      else high = middle;
    }
    for (let index = low; (this.#all[index]?.offset ?? Infinity) < offset + target.length; index++) {
      const change = this.#all[index]!;
      const at = change.offset - offset;
      target.set(this.#contentsOf(change).subarray(Math.max(0, -at), target.length - at), Math.max(0, at));
    }
  }

  close(): void {
    if (this.#fd !== -1) closeSync(this.#fd);
    this.#fd = -1;
  }

  #contentsOf({ at, length }: Change): Buffer {
    const contents = Buffer.alloc(length);
    if (at !== undefined) readFully(this.#fd, at, contents);
    return contents;
  }
}

/** Whether a changes file is intact. Without `sha256`, only the record headers are checked. */
export async function areChangesSound({
  path,
  sha256,
}: {
  path: string;
  sha256: string | undefined;
}): Promise<boolean> {
  if (!statSync(path, { throwIfNoEntry: false })?.isFile()) return false;
  if (sha256 !== undefined) return (await storedSha256(path)) === sha256;
  const changes = new Changes(path, { isSalvage: true });
  changes.close();
  return changes.isComplete;
}

/** Reads an image as it is once its changes are applied, however many of them were applied already. */
export class ChangedImage extends ReadOnlyStore {
  readonly #image: BlockStore;
  readonly #changes: Changes;

  constructor(image: BlockStore, changes: Changes) {
    super(image.sizeBytes);
    this.#image = image;
    this.#changes = changes;
  }

  async read(offset: number, target: Uint8Array, purpose?: "bulk"): Promise<void> {
    await this.#image.read(offset, target, purpose);
    this.#changes.overlay(offset, target);
  }

  extents(): undefined {
    return undefined;
  }

  /** The caller closes the image and the changes. */
  async close(): Promise<void> {}
}
