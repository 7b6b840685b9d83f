/**
 * Reads and writes bytes: big-endian fixed fields, and varints (LEB128: seven bits per byte, lowest first, bit 7 set in
 * all but the last byte; only the shortest form is allowed).
 *
 * The reader trusts nothing: any error in the bytes is a `ProtocolError` that names the field.
 */

import { assert, ProtocolError } from "./errors.ts";

export function badField(field: string, reason: string): ProtocolError {
  return new ProtocolError({ code: "PROTOCOL_BAD_FIELD", field, reason });
}

export class ByteWriter {
  #bytes: Uint8Array;
  #size = 0;

  constructor(capacity = 64) {
    this.#bytes = new Uint8Array(capacity);
  }

  get size(): number {
    return this.#size;
  }

  u8(value: number): void {
    this.#reserve(1);
    this.#bytes[this.#size++] = value;
  }

  varint(value: number): void {
    this.#reserve(8);
    // Fast path for small values. Nearly all values are small, and bitmaps are encoded in this way while a guest is
    // frozen.
    if ((value & 0x3fff) === value) {
      if (value >= 0x80) this.#bytes[this.#size++] = (value & 0x7f) | 0x80;
      this.#bytes[this.#size++] = value < 0x80 ? value : value >>> 7;
      return;
    }
    assert(Number.isSafeInteger(value) && value >= 0, "a varint is a safe integer from 0");
    // Shifts work on 32 bits only, so divide until the value is small enough for them.
    while (value >= 0x8000_0000) {
      this.#bytes[this.#size++] = (value % 128) | 0x80;
      value = Math.floor(value / 128);
    }
    while (value >= 0x80) {
      this.#bytes[this.#size++] = (value & 0x7f) | 0x80;
      value >>>= 7;
    }
    this.#bytes[this.#size++] = value;
  }

  octets(bytes: Uint8Array): void {
    this.#reserve(bytes.length);
    this.#bytes.set(bytes, this.#size);
    this.#size += bytes.length;
  }

  /** Reserves `length` bytes, all zero, and returns them for the caller to fill before it writes anything else. */
  space(length: number): Uint8Array {
    this.#reserve(length);
    this.#size += length;
    return this.#bytes.subarray(this.#size - length, this.#size).fill(0);
  }

  /** Drops everything after the first `size` bytes. */
  cut(size: number): void {
    this.#size = size;
  }

  /** Returns the written bytes. They are a view, so the writer must not be used afterwards. */
  finish(): Uint8Array {
    return this.#bytes.subarray(0, this.#size);
  }

  #reserve(length: number): void {
    const needed = this.#size + length;
    if (needed <= this.#bytes.length) return;
    const bytes = new Uint8Array(Math.max(needed, this.#bytes.length * 2));
    bytes.set(this.#bytes.subarray(0, this.#size));
    this.#bytes = bytes;
  }
}

export class ByteReader {
  readonly #bytes: Uint8Array;
  #offset = 0;

  constructor(bytes: Uint8Array) {
    this.#bytes = bytes;
  }

  get remaining(): number {
    return this.#bytes.length - this.#offset;
  }

  u8(): number {
    this.#need(1);
    return this.#bytes[this.#offset++]!;
  }

  /** Reads a varint of at most `max`, which must be a safe integer. */
  varint(field: string, max: number): number {
    const first = this.#bytes[this.#offset];
    if (first !== undefined && first < 0x80 && first <= max) {
      this.#offset += 1;
      return first;
    }
    let value = 0;
    let scale = 1;
    for (;;) {
      const byte = this.u8();
      value += (byte & 0x7f) * scale;
      if (value > max) throw badField(field, `the value is over ${max}`);
      if ((byte & 0x80) === 0) {
        if (byte === 0 && scale > 1) throw badField(field, "a number is encoded with more bytes than needed");
        return value;
      }
      scale *= 128;
      if (scale > Number.MAX_SAFE_INTEGER) throw badField(field, "an encoded number is too long");
    }
  }

  /** Returns the next `length` bytes, as a view and not as a copy. */
  octets(length: number): Uint8Array {
    this.#need(length);
    this.#offset += length;
    return this.#bytes.subarray(this.#offset - length, this.#offset);
  }

  /** Call this after the last field. Throws if bytes are left over. */
  end(field: string): void {
    if (this.remaining > 0) throw badField(field, `the message has ${this.remaining} bytes too many`);
  }

  #need(length: number): void {
    if (length <= this.remaining) return;
    throw new ProtocolError({
      code: "PROTOCOL_FRAME_TRUNCATED",
      sizeBytes: this.#bytes.length,
      neededBytes: this.#offset + length,
    });
  }
}

export function unhex(text: string): Uint8Array {
  const bytes = new Uint8Array(text.length / 2);
  for (let index = 0; index < bytes.length; index++) {
    bytes[index] = Number.parseInt(text.slice(2 * index, 2 * index + 2), 16);
  }
  return bytes;
}
