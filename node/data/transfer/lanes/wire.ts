/**
 * The bytes on a lane (PROTOCOL.md §2.11), and the messages between its thread and the main thread.
 *
 *     u8 kind · u48 position · u16 head length · u32 data length · u32 sum · head · data
 *
 * Head and data together are one frame of the channel. The data has its blocks or memory.
 */

import { DATA_AT } from "../../../../storage/blocks/lane-buffers.ts";

export const HEADER_BYTES = 17;
export const SUM_AT = 13;
export const HEAD_BYTES_MAX = DATA_AT - HEADER_BYTES;

/** `beat`: the sender has nothing to send. `end`: it has sent its last frame. Both are only a header. */
export const KIND = { frame: 1, beat: 2, end: 3 } as const;

/** A frame in a buffer of `lane-buffers.ts`. */
export type LaneFrame = { position: number; buffer: ArrayBuffer; headBytes: number; dataBytes: number };

export type ThreadStart = {
  role: "sender" | "receiver";
  fd: number;
  key: Uint8Array;
  stallTimeoutMs: number;
};

export type ToThread =
  | ({ type: "frame" } & LaneFrame)
  /** The main thread has passed a frame on, so there is room for another. */
  | { type: "taken"; spare: ArrayBuffer | undefined }
  /** For fault injection: while it is silent, a sender sends nothing at all. */
  | { type: "silence"; isSilent: boolean }
  | { type: "end" }
  | { type: "stop" };

export type FromThread =
  /** The thread owns the descriptor from now on. */
  | { type: "started" }
  | { type: "ready" }
  | { type: "sent"; buffer: ArrayBuffer; bytes: number }
  | ({ type: "frame"; sums: Uint32Array } & LaneFrame)
  | { type: "ended" }
  | { type: "failed"; reason: string };

/** Writes the frame header, except for its checksum. */
export function writeHeader(header: Buffer, { position, headBytes, dataBytes }: LaneFrame): void {
  header[0] = KIND.frame;
  header.writeUIntBE(position, 1, 6);
  header.writeUInt16BE(headBytes, 7);
  header.writeUInt32BE(dataBytes, 9);
}

export function readHeader(header: Buffer): Omit<LaneFrame, "buffer"> {
  return {
    position: header.readUIntBE(1, 6),
    headBytes: header.readUInt16BE(7),
    dataBytes: header.readUInt32BE(9),
  };
}

export function bytesOf({ buffer, headBytes, dataBytes }: LaneFrame): Uint8Array {
  return new Uint8Array(buffer, DATA_AT - headBytes, headBytes + dataBytes);
}
