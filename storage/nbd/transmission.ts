/**
 * Encodes and decodes requests and replies of the transmission phase, and checks requests.
 *
 *    0       4       6       8               16              24      28
 *   +-------+-------+-------+---------------+---------------+-------+
 *   | magic | flags | type  | cookie        | offset        | length| data of a WRITE ...
 *   +-------+-------+-------+---------------+---------------+-------+
 *   | magic | error | cookie        |                                 simple reply, data of a READ ...
 *   +-------+-------+-------+-------+-------+-------+
 *   | magic | flags | type  | cookie        | length|                 chunk of a structured reply, payload ...
 *   +-------+-------+-------+---------------+-------+
 *
 * Reads and writes allocate nothing here. Requests are decoded into one reusable object. A 64-bit number is stored as
 * two halves, or as a double: an offset above 2^53 loses bits, but is refused as out of range anyway.
 */
import { isDiskFull } from "../errors.ts";
import {
  NBD_CMD,
  NBD_CMD_FLAG,
  NBD_ERRNO,
  NBD_REPLY_FLAG_DONE,
  NBD_REPLY_TYPE,
  NBD_REQUEST_MAGIC,
  NBD_SIMPLE_REPLY_MAGIC,
  NBD_STRUCTURED_REPLY_MAGIC,
  PAYLOAD_SIZE_BYTES_MAX,
  STRUCTURED_REPLY_SIZE_BYTES,
} from "./constants.ts";
import type { StatusExtent } from "./metadata-contexts.ts";

const TWO_POW_32 = 4294967296;

/** The client's id for a request, in two halves. It is only copied into the reply. */
export type Cookie = { readonly high: number; readonly low: number };

export class Request {
  flags = 0;
  command = 0;
  high = 0;
  low = 0;
  offset = 0;
  length = 0;

  /** Decodes the 28 bytes at `at`. Returns false if they are not a request. */
  decode(bytes: Buffer, at: number): boolean {
    if (bytes.readUInt32BE(at) !== NBD_REQUEST_MAGIC) return false;
    this.flags = bytes.readUInt16BE(at + 4);
    this.command = bytes.readUInt16BE(at + 6);
    this.high = bytes.readUInt32BE(at + 8);
    this.low = bytes.readUInt32BE(at + 12);
    this.offset = bytes.readUInt32BE(at + 16) * TWO_POW_32 + bytes.readUInt32BE(at + 20);
    this.length = bytes.readUInt32BE(at + 24);
    return true;
  }
}

export type RequestLimits = {
  sizeBytes: number;
  readOnly: boolean;
  structuredReplies: boolean;
  hasContexts: boolean;
  canFastZero: boolean;
};

/**
 * Returns the error number with which a request must be refused, or 0. Checks permission first, then form, then
 * range.
 */
export function refusal(request: Request, limits: RequestLimits): number {
  const { command, flags, offset, length } = request;
  if (limits.readOnly && isWriting(command)) return NBD_ERRNO.EPERM;
  if ((flags & ~flagsAllowed(command, limits)) !== 0) return NBD_ERRNO.EINVAL;
  switch (command) {
    case NBD_CMD.FLUSH:
      return offset === 0 && length === 0 ? 0 : NBD_ERRNO.EINVAL;
    case NBD_CMD.READ:
    case NBD_CMD.WRITE:
      if (length > PAYLOAD_SIZE_BYTES_MAX) return NBD_ERRNO.EINVAL;
      break;
    case NBD_CMD.BLOCK_STATUS:
      if (!limits.hasContexts) return NBD_ERRNO.EINVAL;
      break;
    case NBD_CMD.TRIM:
    case NBD_CMD.CACHE:
    case NBD_CMD.WRITE_ZEROES:
      break;
    default:
      return NBD_ERRNO.EINVAL;
  }
  // The specification does not define a length of zero. Refuse it as a mistake of the client.
  if (length === 0) return NBD_ERRNO.EINVAL;
  if (offset + length > limits.sizeBytes) {
    return command === NBD_CMD.WRITE || command === NBD_CMD.WRITE_ZEROES
      ? NBD_ERRNO.ENOSPC
      : NBD_ERRNO.EINVAL;
  }
  // With FAST_ZERO a client asks whether zeroing is faster than writing. Refusing means "no".
  if ((flags & NBD_CMD_FLAG.FAST_ZERO) !== 0 && !limits.canFastZero) return NBD_ERRNO.ENOTSUP;
  return 0;
}

function isWriting(command: number): boolean {
  return command === NBD_CMD.WRITE || command === NBD_CMD.TRIM || command === NBD_CMD.WRITE_ZEROES;
}

function flagsAllowed(command: number, { structuredReplies }: RequestLimits): number {
  switch (command) {
    case NBD_CMD.READ:
      return structuredReplies ? NBD_CMD_FLAG.FUA | NBD_CMD_FLAG.DF : NBD_CMD_FLAG.FUA;
    case NBD_CMD.WRITE_ZEROES:
      return NBD_CMD_FLAG.FUA | NBD_CMD_FLAG.NO_HOLE | NBD_CMD_FLAG.FAST_ZERO;
    case NBD_CMD.BLOCK_STATUS:
      return NBD_CMD_FLAG.FUA | NBD_CMD_FLAG.REQ_ONE;
    default:
      // A server that announces the flag FUA (write through to disk) has to accept it on every command, although most
      // ignore it.
      return NBD_CMD_FLAG.FUA;
  }
}

/**
 * Used instead of an error number: drop the connection, so that the client reconnects and sends the request again.
 */
export const NO_ANSWER = -1;

/**
 * Returns the NBD error number for an error of the store. Compares only its `code`, so that any store can be served.
 */
export function errnoOfFailure(error: unknown): number {
  if (isDiskFull(error)) return NBD_ERRNO.ENOSPC;
  const code = error instanceof Error && "code" in error ? error.code : undefined;
  switch (code) {
    case "STORAGE_LEFT_WAITING":
      return NO_ANSWER;
    case "STORAGE_READ_ONLY":
    case "EROFS":
      return NBD_ERRNO.EPERM;
    case "STORAGE_OUT_OF_RANGE":
      return NBD_ERRNO.EINVAL;
    case "STORAGE_FENCED":
    case "STORAGE_CLOSED":
    // The store was closed while the request waited for the other host. With ESHUTDOWN the client tries again; an I/O
    // error would be final.
    case "STORAGE_PULL_FAILED":
      return NBD_ERRNO.ESHUTDOWN;
    default:
      return NBD_ERRNO.EIO;
  }
}

export function writeSimpleReply(bytes: Buffer, at: number, errno: number, { high, low }: Cookie): void {
  bytes.writeUInt32BE(NBD_SIMPLE_REPLY_MAGIC, at);
  bytes.writeUInt32BE(errno, at + 4);
  bytes.writeUInt32BE(high, at + 8);
  bytes.writeUInt32BE(low, at + 12);
}

export type ChunkHeader = { flags: number; type: number; length: number };

function writeChunkHeader(bytes: Buffer, at: number, { high, low }: Cookie, chunk: ChunkHeader): void {
  bytes.writeUInt32BE(NBD_STRUCTURED_REPLY_MAGIC, at);
  bytes.writeUInt16BE(chunk.flags, at + 4);
  bytes.writeUInt16BE(chunk.type, at + 6);
  bytes.writeUInt32BE(high, at + 8);
  bytes.writeUInt32BE(low, at + 12);
  bytes.writeUInt32BE(chunk.length, at + 16);
}

/**
 * Writes the 28 bytes before the data of a READ. This runs once per request, so it takes plain arguments, for which no
 * object has to be made.
 */
export function writeDataChunkHeader(
  bytes: Buffer,
  at: number,
  { high, low }: Cookie,
  offset: number,
  length: number,
  done: boolean,
): void {
  bytes.writeUInt32BE(NBD_STRUCTURED_REPLY_MAGIC, at);
  bytes.writeUInt16BE(done ? NBD_REPLY_FLAG_DONE : 0, at + 4);
  bytes.writeUInt16BE(NBD_REPLY_TYPE.OFFSET_DATA, at + 6);
  bytes.writeUInt32BE(high, at + 8);
  bytes.writeUInt32BE(low, at + 12);
  bytes.writeUInt32BE(length + 8, at + 16);
  bytes.writeUInt32BE(Math.floor(offset / TWO_POW_32), at + 20);
  bytes.writeUInt32BE(offset % TWO_POW_32, at + 24);
}

/**
 * Returns the error reply to a READ or BLOCK_STATUS, for clients with structured replies. It has only a number, no
 * message.
 */
export function errorChunk(errno: number, cookie: Cookie): Buffer {
  const bytes = Buffer.alloc(STRUCTURED_REPLY_SIZE_BYTES + 6);
  writeChunkHeader(bytes, 0, cookie, { flags: NBD_REPLY_FLAG_DONE, type: NBD_REPLY_TYPE.ERROR, length: 6 });
  bytes.writeUInt32BE(errno, 20);
  return bytes;
}

/** Returns the part of the answer to a BLOCK_STATUS that is about one metadata context. */
export function blockStatusChunk(
  cookie: Cookie,
  { id, extents, done }: { id: number; extents: readonly StatusExtent[]; done: boolean },
): Buffer {
  const length = 4 + 8 * extents.length;
  const bytes = Buffer.alloc(STRUCTURED_REPLY_SIZE_BYTES + length);
  const flags = done ? NBD_REPLY_FLAG_DONE : 0;
  writeChunkHeader(bytes, 0, cookie, { flags, type: NBD_REPLY_TYPE.BLOCK_STATUS, length });
  bytes.writeUInt32BE(id, 20);
  let at = 24;
  for (const extent of extents) {
    bytes.writeUInt32BE(extent.length, at);
    bytes.writeUInt32BE(extent.flags, at + 4);
    at += 8;
  }
  return bytes;
}
