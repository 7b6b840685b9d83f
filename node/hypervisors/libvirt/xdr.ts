/** XDR (RFC 4506), the encoding of libvirt's RPC protocol. Numbers are big-endian, and each value is padded to 4 bytes. */

const UUID_BYTES = 16;

export function int(value: number): Buffer {
  const bytes = Buffer.alloc(4);
  bytes.writeInt32BE(value);
  return bytes;
}

/** A 64-bit number. */
export function hyper(value: number): Buffer {
  const bytes = Buffer.alloc(8);
  bytes.writeBigInt64BE(BigInt(value));
  return bytes;
}

/** Throws on a NUL character: libvirt would ignore the rest of the text. */
export function string(text: string): Buffer {
  if (text.includes("\0")) throw new RangeError("a text for libvirt contains a NUL character");
  return opaque(Buffer.from(text));
}

export function opaque(bytes: Buffer): Buffer {
  return Buffer.concat([int(bytes.length), bytes, Buffer.alloc(paddingOf(bytes.length))]);
}

export function isUuid(text: string): boolean {
  return /^[0-9a-f]{32}$/i.test(text.replaceAll("-", ""));
}

export function uuid(text: string): Buffer {
  if (!isUuid(text)) throw new RangeError(`${JSON.stringify(text)} is not a UUID`);
  return Buffer.from(text.replaceAll("-", ""), "hex");
}

export function optional(value: Buffer | undefined): Buffer {
  return value === undefined ? int(0) : Buffer.concat([int(1), value]);
}

export function optionalString(text: string | undefined): Buffer {
  return optional(text === undefined ? undefined : string(text));
}

/** Reads the values of a message in order. Each method throws a RangeError if the message is too short. */
export class XdrReader {
  readonly #bytes: Buffer;
  #offset = 0;

  constructor(bytes: Buffer) {
    this.#bytes = bytes;
  }

  int(): number {
    return this.#take(4).readInt32BE();
  }

  /** A 64-bit number. */
  hyper(): number {
    return Number(this.#take(8).readBigInt64BE());
  }

  boolean(): boolean {
    return this.int() !== 0;
  }

  string(): string {
    return this.#take(this.int()).toString();
  }

  optionalString(): string | undefined {
    return this.boolean() ? this.string() : undefined;
  }

  uuid(): string {
    const digits = this.#take(UUID_BYTES).toString("hex");
    return digits.replace(/^(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
  }

  array<T>(read: (reader: XdrReader) => T): T[] {
    const items: T[] = [];
    for (let left = this.int(); left > 0; left--) items.push(read(this));
    return items;
  }

  #take(length: number): Buffer {
    const start = this.#offset;
    if (length < 0 || start + length > this.#bytes.length)
      throw new RangeError("a message of libvirt is too short");
    this.#offset += length + paddingOf(length);
    return this.#bytes.subarray(start, start + length);
  }
}

function paddingOf(length: number): number {
  return -length & 3;
}
