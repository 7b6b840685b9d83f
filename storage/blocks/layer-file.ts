/**
 * Reads and writes the file of one layer. A layer is written under a temporary name. It gets its own name only when it
 * is complete, checked and on disk, so no crash leaves half a layer under a layer's name.
 */

import { constants, statSync } from "node:fs";
import { type FileHandle, open, rename, rm } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import type { Layer } from "../../protocol/layers.ts";
import { errnoOf } from "../errors.ts";
import { alignedBuffer } from "../files/aligned-buffer.ts";
import { threadsOf } from "../files/disk-threads.ts";
import { isZero } from "./digests.ts";
import { type RunningHash, runningHash } from "./hashing.ts";
import { otherFileOf } from "./qcow2-layout.ts";

export const PIECE_BYTES = 1 << 20;
/** Stretches of zeroes of this size become holes. */
const HOLE_BYTES = 64 << 10;
/** Sync a layer's file after this many bytes, so that a power failure loses little and the final sync is short. */
const SYNC_EVERY_BYTES = 128 << 20;
/** A cloud-init CD holds passwords, so no other user may read a layer. libvirt gives it to its QEMU's user. */
const READ_ONLY = 0o400;

/** The file to read a layer from. `head`, if given, replaces the file's first bytes. */
export type LayerSource = { path: string; head?: Buffer | undefined };

/** Thrown if the written bytes do not match the expected layer. The temporary file has been deleted. */
export class WrongLayer extends Error {
  override readonly name = "WrongLayer";
}

/** Returns the temporary name of the layer at `path`. */
export function partOf(path: string): string {
  return join(dirname(path), `.${basename(path)}.part`);
}

/**
 * Returns a text that changes when the file is written to or replaced; undefined if there is no file. It leaves out the
 * inode's change time, because a new link changes that, and so does libvirt when it labels the file.
 */
export function identityOf(path: string): string | undefined {
  const facts = statSync(path, { bigint: true, throwIfNoEntry: false });
  return facts && `${facts.ino} ${facts.size} ${facts.mtimeNs}`;
}

/** Reads the source from `offset` to its end. Each piece is a new buffer of at most `pieceBytes()`. */
export async function* piecesOf(
  { path, head }: LayerSource,
  { offset = 0, pieceBytes = () => PIECE_BYTES }: { offset?: number; pieceBytes?: () => number } = {},
): AsyncGenerator<Buffer> {
  const file = await open(path, "r");
  try {
    for (let at = offset; ; ) {
      const { buffer, bytesRead } = await file.read(Buffer.allocUnsafeSlow(pieceBytes()), { position: at });
      if (bytesRead === 0) return;
      const piece = buffer.subarray(0, bytesRead);
      if (head !== undefined && at < head.length) head.copy(piece, 0, at);
      yield piece;
      at += bytesRead;
    }
  } finally {
    await file.close();
  }
}

export async function sha256Of(source: LayerSource): Promise<string> {
  const hash = runningHash(statSync(source.path).size);
  try {
    for await (const piece of piecesOf(source)) await hash.add(piece);
    return await hash.hex();
  } finally {
    hash.close();
  }
}

/** `onRead` is called after each piece. It may wait, to limit the rate. */
export type ReadPace = { signal?: AbortSignal; onRead?(bytes: number): void | Promise<void> };

/**
 * Returns the file's SHA-256; "" if its disk cannot read it. Reads past the page cache where the file system allows it,
 * because a cached page would hide damage. `onPiece` must not keep the piece.
 */
export async function storedSha256(
  path: string,
  { signal, onRead, onPiece }: ReadPace & { onPiece?(offset: number, piece: Uint8Array): void } = {},
): Promise<string> {
  const buffer = alignedBuffer(PIECE_BYTES);
  const hashWith = async (flags: number): Promise<string> => {
    const file = await open(path, flags);
    let hash: RunningHash | undefined;
    try {
      const facts = await file.stat();
      const { size } = facts;
      hash = runningHash(size);
      for (let position = 0; position < size; ) {
        signal?.throwIfAborted();
        const { bytesRead } = await threadsOf(facts).bulk(() => file.read(buffer, { position }));
        if (bytesRead === 0) break;
        await hash.add(buffer.subarray(0, bytesRead));
        onPiece?.(position, buffer.subarray(0, bytesRead));
        position += bytesRead;
        await onRead?.(bytesRead);
      }
      return await hash.hex();
    } finally {
      hash?.close();
      await file.close();
    }
  };
  return hashWith(constants.O_RDONLY | constants.O_DIRECT)
    .catch((error: unknown) =>
      errnoOf(error) === "EINVAL" ? hashWith(constants.O_RDONLY) : Promise.reject(error),
    )
    .catch((error: unknown) => (errnoOf(error) === "EIO" ? "" : Promise.reject(error)));
}

/** Writes a layer from its first byte to its last. Only one writer may have a path at a time. */
export class LayerWriter {
  /** The size of the temporary file. A new writer resumes at this offset. */
  offset: number;
  readonly #path: string;
  readonly #layer: Layer;
  readonly #file: FileHandle;
  readonly #hash: RunningHash;
  #unsyncedBytes = 0;

  private constructor(
    path: string,
    layer: Layer,
    part: { file: FileHandle; hash: RunningHash; offset: number },
  ) {
    this.#path = path;
    this.#layer = layer;
    this.#file = part.file;
    this.#hash = part.hash;
    this.offset = part.offset;
  }

  /** Opens a writer for the layer. The caller must always `close` it. */
  static async open(path: string, layer: Layer): Promise<LayerWriter> {
    const part = partOf(path);
    if ((statSync(part, { throwIfNoEntry: false })?.size ?? 0) > layer.sizeBytes) await rm(part);
    const file = await open(part, constants.O_RDWR | constants.O_CREAT | constants.O_NOFOLLOW, 0o600);
    let hash: RunningHash | undefined;
    try {
      hash = runningHash(layer.sizeBytes);
      for await (const piece of piecesOf({ path: part })) await hash.add(piece);
      return new LayerWriter(path, layer, { file, hash, offset: (await file.stat()).size });
    } catch (error) {
      hash?.close();
      await file.close();
      throw error;
    }
  }

  get isComplete(): boolean {
    return this.offset >= this.#layer.sizeBytes;
  }

  /** Appends the bytes. After an error, only `close` may be called. */
  async write(bytes: Uint8Array): Promise<void> {
    if (this.offset + bytes.length > this.#layer.sizeBytes)
      await this.#discard("it is longer than announced");
    for (const { start, end } of dataIn(bytes)) {
      for (let at = start; at < end; )
        at += (await this.#file.write(bytes, at, end - at, this.offset + at)).bytesWritten;
      this.#unsyncedBytes += end - start;
    }
    await this.#hash.add(bytes);
    this.offset += bytes.length;
    if (this.#unsyncedBytes < SYNC_EVERY_BYTES) return;
    this.#unsyncedBytes = 0;
    await this.#file.datasync().catch((error: unknown) => this.#discardUnsynced(error));
  }

  /** Verifies the file and gives it its final name. `below`: the only backing file allowed. Throws `WrongLayer`. */
  async finish(below: string | undefined): Promise<void> {
    const { sha256, format } = this.#layer;
    if ((await this.#hash.hex()) !== sha256) await this.#discard("its SHA-256 does not match");
    // The file is still too short if it ends with a hole.
    await this.#file.truncate(this.offset);
    const other = format === "qcow2" ? otherFileOf(partOf(this.#path), below) : undefined;
    if (other !== undefined)
      await this.#discard(`it names a ${other} that is not among the VM's base images`);
    await this.#file.sync().catch((error: unknown) => this.#discardUnsynced(error));
    await rename(partOf(this.#path), this.#path);
    // Make the file read-only last, or a non-root daemon could not reopen it after a crash. Ignore errors: a backup's
    // file system may have no modes, and the mode is 0600 already.
    await this.#file.chmod(READ_ONLY).catch(() => undefined);
    await syncPath(dirname(this.#path));
  }

  close(): Promise<void> {
    this.#hash.close();
    return this.#file.close();
  }

  async #discard(reason: string): Promise<never> {
    await rm(partOf(this.#path), { force: true });
    throw new WrongLayer(reason);
  }

  /**
   * Deletes the temporary file after a failed sync, and throws that error. The next writer would find the lost bytes in
   * the page cache, and its sync would succeed.
   */
  async #discardUnsynced(error: unknown): Promise<never> {
    await rm(partOf(this.#path), { force: true }).catch(() => undefined);
    throw error;
  }
}

/** Returns the ranges of `bytes` between its stretches of zeroes. */
function dataIn(bytes: Uint8Array): { start: number; end: number }[] {
  const ranges: { start: number; end: number }[] = [];
  for (let start = 0; start < bytes.length; start += HOLE_BYTES) {
    const end = Math.min(bytes.length, start + HOLE_BYTES);
    if (isZero(bytes.subarray(start, end))) continue;
    const last = ranges.at(-1);
    if (last?.end === start) last.end = end;
    else ranges.push({ start, end });
  }
  return ranges;
}

/** Makes a file, or the names in a folder, durable. */
export async function syncPath(path: string): Promise<void> {
  const file = await open(path, "r");
  await file.sync().finally(() => file.close());
}
