/**
 * The preamble of an export file, and its seal. The seal adds a checksum to each stored piece, or encrypts it if the
 * file has a passphrase. A sealed piece is valid only in that file, and at that offset.
 */

import { createCipheriv, createDecipheriv, createHash, randomBytes, scrypt } from "node:crypto";
import { crc32 } from "node:zlib";
import { FORMAT_VERSIONS } from "../../formats/export/format.ts";

const MAGIC = Buffer.from("SOJOURN-COURIER\n");
const AT = { version: 16, isEncrypted: 18, cost: 19, salt: 20, check: 52, crc: 68 } as const;
export const PREAMBLE_BYTES = 72;
export const TAG_BYTES = 16;
const NONCE_BYTES = 12;
/** The base-2 logarithm of scrypt's cost: 128 MiB of memory. A file may ask for 1 GiB at most. */
const COST = 17;
const COST_MAX = 20;

export type Seal = {
  readonly isEncrypted: boolean;
  /** Returns what is stored at `offset` of the file. It ends with a tag of `TAG_BYTES`. */
  close(plain: Uint8Array, offset: number): Buffer;
  /** Returns undefined if the bytes are not those that `close` has returned for this offset. */
  open(sealed: Buffer, offset: number): Buffer | undefined;
};

export type Preamble =
  | { kind: "foreign" | "damaged" }
  | { kind: "newer"; version: number }
  | { kind: "ours"; isEncrypted: boolean; unlock(passphrase?: string): Promise<Seal | undefined> };

export async function newSeal(
  passphrase: string | undefined,
  version: number,
): Promise<{ preamble: Buffer; seal: Seal }> {
  const preamble = Buffer.alloc(PREAMBLE_BYTES);
  MAGIC.copy(preamble);
  preamble.writeUInt16BE(version, AT.version);
  randomBytes(AT.check - AT.salt).copy(preamble, AT.salt);
  if (passphrase !== undefined) preamble.set([1, COST], AT.isEncrypted);
  const keys = passphrase === undefined ? undefined : await keysOf(preamble, passphrase);
  keys?.check.copy(preamble, AT.check);
  preamble.writeUInt32BE(crc32(preamble.subarray(0, AT.crc)), AT.crc);
  return { preamble, seal: keys === undefined ? checksums(preamble) : encryption(preamble, keys.key) };
}

/**
 * Reads the first `PREAMBLE_BYTES` of a file, or all of a shorter one. `unlock` returns undefined for a wrong
 * passphrase.
 */
export function readPreamble(preamble: Buffer): Preamble {
  if (!preamble.subarray(0, MAGIC.length).equals(MAGIC)) return { kind: "foreign" };
  const isIntact =
    preamble.length === PREAMBLE_BYTES &&
    preamble.readUInt32BE(AT.crc) === crc32(preamble.subarray(0, AT.crc));
  if (!isIntact) return { kind: "damaged" };
  const version = preamble.readUInt16BE(AT.version);
  if (!Object.values<number>(FORMAT_VERSIONS).includes(version)) return { kind: "newer", version };
  if (preamble[AT.isEncrypted] === 0)
    return { kind: "ours", isEncrypted: false, unlock: async () => checksums(preamble) };
  if (preamble[AT.cost]! < 1 || preamble[AT.cost]! > COST_MAX) return { kind: "damaged" };
  const unlock = async (passphrase = ""): Promise<Seal | undefined> => {
    const { key, check } = await keysOf(preamble, passphrase);
    return check.equals(preamble.subarray(AT.check, AT.crc)) ? encryption(preamble, key) : undefined;
  };
  return { kind: "ours", isEncrypted: true, unlock };
}

function keysOf(preamble: Buffer, passphrase: string): Promise<{ key: Buffer; check: Buffer }> {
  const N = 2 ** preamble[AT.cost]!;
  const salt = preamble.subarray(AT.salt, AT.check);
  return new Promise((resolve, reject) => {
    // Normalise, because Unicode can encode the same accented letter in two ways.
    scrypt(passphrase.normalize("NFC"), salt, 48, { N, r: 8, p: 1, maxmem: N * 2048 }, (error, keys) =>
      error ? reject(error) : resolve({ key: keys.subarray(0, 32), check: keys.subarray(32) }),
    );
  });
}

function placeOf(preamble: Buffer, offset: number): Buffer {
  const place = Buffer.concat([preamble], PREAMBLE_BYTES + 8);
  place.writeBigUInt64BE(BigInt(offset), PREAMBLE_BYTES);
  return place;
}

function checksums(preamble: Buffer): Seal {
  const tagOf = (plain: Uint8Array, offset: number): Buffer =>
    createHash("sha256").update(placeOf(preamble, offset)).update(plain).digest().subarray(0, TAG_BYTES);
  return {
    isEncrypted: false,
    close: (plain, offset) => Buffer.concat([plain, tagOf(plain, offset)]),
    open(sealed, offset) {
      const plain = sealed.subarray(0, Math.max(0, sealed.length - TAG_BYTES));
      return tagOf(plain, offset).equals(sealed.subarray(plain.length)) ? plain : undefined;
    },
  };
}

function encryption(preamble: Buffer, key: Buffer): Seal {
  return {
    isEncrypted: true,
    close(plain, offset) {
      // Use a random nonce, not the offset: a resumed export writes new data at the offsets of a damaged end.
      const nonce = randomBytes(NONCE_BYTES);
      const cipher = createCipheriv("aes-256-gcm", key, nonce).setAAD(placeOf(preamble, offset));
      return Buffer.concat([nonce, cipher.update(plain), cipher.final(), cipher.getAuthTag()]);
    },
    open(sealed, offset) {
      if (sealed.length < NONCE_BYTES + TAG_BYTES) return undefined;
      const decipher = createDecipheriv("aes-256-gcm", key, sealed.subarray(0, NONCE_BYTES));
      decipher.setAAD(placeOf(preamble, offset)).setAuthTag(sealed.subarray(-TAG_BYTES));
      const plain = decipher.update(sealed.subarray(NONCE_BYTES, -TAG_BYTES));
      try {
        decipher.final();
        return plain;
      } catch {
        return undefined;
      }
    },
  };
}
