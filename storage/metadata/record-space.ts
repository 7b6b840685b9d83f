/**
 * Stores the records of one keyspace (one kind of record, see `keyspaces.ts`) as JSON. Each record is checked against
 * its schema when it is written and when it is read, and has a checksum of our own. (LevelDB has checksums too, but
 * its Node binding never verifies those of its tables when it reads.)
 *
 *   value = crc32 of key and body (4 bytes, big-endian) · body
 */

import { Buffer } from "node:buffer";
import { crc32 } from "node:zlib";
import type { z } from "zod";
import { explainIssues } from "../../protocol/issue-words.ts";
import type { KeyValueStore, StoredEntry, WriteOperation } from "./key-value-store.ts";
import { type KeyPart, type Keyspace, keyOf, prefixOf, readableKey } from "./keyspaces.ts";
import { MetadataError } from "./metadata-errors.ts";
import { RecordCache } from "./record-cache.ts";

const CHECKSUM_SIZE = 4;

/** A stored record that cannot be read, with its key in readable form. */
export type InvalidRecord = { readonly key: string; readonly reason: string };

export class RecordSpace<T> {
  readonly #store: KeyValueStore;
  readonly #keyspace: Keyspace;
  readonly #schema: z.ZodType<T>;
  readonly cache: RecordCache<T>;

  constructor(store: KeyValueStore, keyspace: Keyspace, schema: z.ZodType<T>) {
    this.#store = store;
    this.#keyspace = keyspace;
    this.#schema = schema;
    this.cache = new RecordCache(store, prefixOf(keyspace), (key, value) => this.decode(key, value));
  }

  /** Returns a record; undefined if there is none. Throws METADATA_RECORD_INVALID if it is damaged. */
  async get(...parts: KeyPart[]): Promise<T | undefined> {
    const key = keyOf(this.#keyspace, ...parts);
    // Most news in a large cluster is about VMs that were never here. Asking for no keys costs no I/O, but a closed or
    // damaged store still throws.
    const value = this.cache.lacks(key) ? (await this.#store.getMany([]))[0] : await this.#store.get(key);
    return value === undefined ? undefined : this.decode(key, value);
  }

  /**
   * Returns all records whose keys begin with `parts`, in the order of their keys. Throws METADATA_RECORD_INVALID if
   * one is damaged.
   */
  async list(...parts: KeyPart[]): Promise<T[]> {
    const prefix = prefixOf(this.#keyspace, ...parts);
    return (await this.#store.entries({ prefix })).map(({ key, value }) => this.decode(key, value));
  }

  /**
   * Returns all records of this keyspace, like `list()`, but from the cache. The daemon asks for some kinds of record
   * every few seconds, and decoding a thousand takes 30 ms.
   */
  listAll(): Promise<T[]> {
    return this.cache.all();
  }

  /**
   * Returns the operation that stores a record. Throws METADATA_RECORD_INVALID if the record does not fit its schema,
   * because it could not be read again.
   */
  put(parts: readonly KeyPart[], record: T): WriteOperation {
    const key = keyOf(this.#keyspace, ...parts);
    const checked = parsed(key, this.#schema, record);
    return { type: "put", key, value: seal(key, Buffer.from(JSON.stringify(checked), "utf8")) };
  }

  remove(...parts: KeyPart[]): WriteOperation {
    return { type: "del", key: keyOf(this.#keyspace, ...parts) };
  }

  /** Decodes a stored record. Throws METADATA_RECORD_INVALID if it is damaged. */
  decode(key: string, value: Uint8Array): T {
    let json: unknown;
    const body = unseal(key, value);
    try {
      json = JSON.parse(Buffer.from(body.buffer, body.byteOffset, body.byteLength).toString("utf8"));
    } catch (cause) {
      throw new MetadataError(
        { code: "METADATA_RECORD_INVALID", key: readableKey(key), reason: "the record is not JSON" },
        { cause },
      );
    }
    return parsed(key, this.#schema, json);
  }

  /** Returns the records of this keyspace that cannot be read, with the reasons. */
  async invalid(): Promise<InvalidRecord[]> {
    const entries = await this.#store.entries({ prefix: prefixOf(this.#keyspace) });
    return entries.flatMap((entry) => this.#invalidOrNot(entry));
  }

  #invalidOrNot({ key, value }: StoredEntry): InvalidRecord[] {
    try {
      this.decode(key, value);
      return [];
    } catch (error) {
      return [invalidRecordOf(error)];
    }
  }
}

/** The base of the repositories that keep their records in one keyspace. */
export abstract class Repository<T> {
  protected readonly store: KeyValueStore;
  protected readonly records: RecordSpace<T>;

  constructor(store: KeyValueStore, keyspace: Keyspace, schema: z.ZodType<T>) {
    this.store = store;
    this.records = new RecordSpace(store, keyspace, schema);
  }

  async invalid(): Promise<InvalidRecord[]> {
    return this.records.invalid();
  }
}

/** Turns a METADATA_RECORD_INVALID into the key and reason that it has. Throws any other error again. */
export function invalidRecordOf(error: unknown): InvalidRecord {
  if (!(error instanceof MetadataError) || error.detail.code !== "METADATA_RECORD_INVALID") throw error;
  const { key, reason } = error.detail;
  return { key, reason };
}

/** Returns `body` with a checksum in front, which covers the record's key too. */
export function seal(key: string, body: Uint8Array): Uint8Array {
  const value = Buffer.allocUnsafe(CHECKSUM_SIZE + body.byteLength);
  value.writeUInt32BE(crc32(body, crc32(key)));
  value.set(body, CHECKSUM_SIZE);
  return value;
}

/** Checks the checksum and returns the body, as a view of `value`. Throws METADATA_RECORD_INVALID. */
export function unseal(key: string, value: Uint8Array): Uint8Array {
  const body = value.subarray(CHECKSUM_SIZE);
  const stored =
    value.byteLength < CHECKSUM_SIZE ? undefined : new DataView(value.buffer, value.byteOffset).getUint32(0);
  if (stored !== crc32(body, crc32(key))) {
    throw new MetadataError({
      code: "METADATA_RECORD_INVALID",
      key: readableKey(key),
      reason: "its checksum is wrong",
    });
  }
  return body;
}

function parsed<T>(key: string, schema: z.ZodType<T>, value: unknown): T {
  const result = schema.safeParse(value);
  if (result.success) return result.data;
  throw new MetadataError(
    { code: "METADATA_RECORD_INVALID", key: readableKey(key), reason: explainIssues(result.error) },
    { cause: result.error },
  );
}
