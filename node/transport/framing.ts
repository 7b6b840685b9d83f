/**
 * Frames on a byte stream:
 *
 *   ┌──────────────────────┬───────────────┐
 *   │ length: u32, network │ length bytes  │
 *   └──────────────────────┴───────────────┘
 *
 * The length is checked against the limit before the body is read. So a peer can make this host hold one frame at
 * most, whatever length it announces.
 */

import { Uint8ArrayList } from "uint8arraylist";

export const FRAME_HEADER_SIZE = 4;
const VIEW_BYTES_MIN = 64 << 10;

/** Returns the frame as a list of buffers, without copying them. */
export function encodeFrame(parts: readonly Uint8Array[], sizeBytes: number): Uint8ArrayList {
  const header = new Uint8Array(FRAME_HEADER_SIZE);
  new DataView(header.buffer).setUint32(0, sizeBytes);
  return new Uint8ArrayList(header, ...parts);
}

export function sizeOf(parts: readonly Uint8Array[]): number {
  let sizeBytes = 0;
  for (const part of parts) sizeBytes += part.byteLength;
  return sizeBytes;
}

/**
 * Returns the bytes in one piece. A long frame whose parts follow each other in memory is not copied: see tls-reading.ts.
 * A short one always is, because a view would keep the whole large buffer alive.
 */
function joined(list: Uint8ArrayList): Uint8Array {
  const parts = [...list];
  const [first] = parts;
  if (first === undefined || list.byteLength < VIEW_BYTES_MIN) return Buffer.concat(parts);
  let end = first.byteOffset;
  for (const { buffer, byteOffset, byteLength } of parts) {
    if (buffer !== first.buffer || byteOffset !== end) return Buffer.concat(parts);
    end += byteLength;
  }
  return new Uint8Array(first.buffer, first.byteOffset, list.byteLength);
}

/** Splits received bytes into frames. */
export class FrameDecoder {
  readonly #pending = new Uint8ArrayList();

  /** How many received bytes `next` has not returned yet. */
  get sizeBytes(): number {
    return this.#pending.byteLength;
  }

  push(bytes: Uint8Array | Uint8ArrayList): void {
    this.#pending.append(bytes);
  }

  /** Returns the body size in the next frame's header; undefined until the whole header has arrived. */
  announcedSize(): number | undefined {
    return this.#pending.byteLength < FRAME_HEADER_SIZE ? undefined : this.#pending.getUint32(0);
  }

  /** Returns the next frame's body; undefined until the whole frame has arrived. */
  next(): Uint8Array | undefined {
    const sizeBytes = this.announcedSize();
    if (sizeBytes === undefined || this.#pending.byteLength < FRAME_HEADER_SIZE + sizeBytes) return undefined;
    const body = joined(this.#pending.sublist(FRAME_HEADER_SIZE, FRAME_HEADER_SIZE + sizeBytes));
    this.#pending.consume(FRAME_HEADER_SIZE + sizeBytes);
    // Return a plain Uint8Array, whose `slice` copies. `body` is often a Buffer, whose `slice` shares the
    // memory.
    return new Uint8Array(body.buffer, body.byteOffset, body.byteLength);
  }

  clear(): void {
    this.#pending.consume(this.#pending.byteLength);
  }
}
