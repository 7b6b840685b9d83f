/**
 * Stores, for each VM, the log of which blocks were written in which generations (periods on one host). Each
 * entry has a header, and its encoded block bitmaps in chunks. This file does not look into the bitmaps;
 * `BlockBitmap.encode()` makes them and `decode` checks them.
 *
 * A log is replaced as a whole in one batch, but only differences are written: an unchanged entry has the same
 * digests in its header, so its chunks are stored already.
 */
import { createHash } from "node:crypto";
import type { Durability, KeyValueStore, StoredEntry, WriteOperation } from "./key-value-store.ts";
import { keyOf, partsOf, prefixOf, readableKey } from "./keyspaces.ts";
import { MetadataError } from "./metadata-errors.ts";
import { type InvalidRecord, invalidRecordOf, RecordSpace, seal, unseal } from "./record-space.ts";
import { GenerationHeader, type StoredLogEntry } from "./records.ts";

/**
 * Size of a chunk, which is one value in LevelDB. Small enough for LevelDB's caches, and for its compaction
 * (rewriting of files).
 */
export const BITMAP_CHUNK_SIZE = 256 << 10;

export class GenerationRepository {
  readonly #store: KeyValueStore;
  readonly #headers: RecordSpace<GenerationHeader>;

  constructor(store: KeyValueStore) {
    this.#store = store;
    this.#headers = new RecordSpace(store, "generation", GenerationHeader);
  }

  /**
   * Replaces the VM's log of which blocks were written in which generations, all or nothing. `entries` must be ordered
   * by their first generations (`first`), and must not overlap.
   */
  async replaceLog(
    domain: string,
    entries: readonly StoredLogEntry[],
    durability: Durability,
  ): Promise<void> {
    await this.#store.exclusive(async () => {
      await this.#store.write(await this.replaceOperations(domain, entries), durability);
    });
  }

  /** Returns the operations of `replaceLog`, for use in a batch. Call this within `exclusive`. */
  async replaceOperations(domain: string, entries: readonly StoredLogEntry[]): Promise<WriteOperation[]> {
    refuseDisorder(domain, entries);
    // A frozen guest waits for this, so fetch all headers and all chunk keys in one query each, at the same time.
    const [headers, chunks] = await Promise.all([
      this.#store.entries({ prefix: prefixOf("generation", domain) }),
      this.#store.keys({ prefix: prefixOf("bitmap", domain) }),
    ]);
    const known = new Map(headers.map((entry) => [entry.key, this.#headerOrNothing(entry)]));
    return this.#changeOperations(domain, { known, chunks, entries });
  }

  /**
   * Returns the operations that turn the stored log into `entries`. They delete what is no longer needed, and leave
   * alone what is equal. `known`: the stored headers by key. If an old header cannot be read, its entry is written
   * again completely.
   */
  #changeOperations(
    domain: string,
    { known, chunks: present, entries }: Present & { entries: readonly StoredLogEntry[] },
  ): WriteOperation[] {
    const stale = new Set([...known.keys(), ...present]);
    const operations: WriteOperation[] = [];
    for (const entry of entries) {
      const header = headerOf(entry);
      const headerKey = keyOf("generation", domain, entry.first);
      const chunks = entry.written.flatMap((bitmap, vbd) => chunksOf(domain, vbd, entry.first, bitmap));
      stale.delete(headerKey);
      const unchanged = JSON.stringify(known.get(headerKey)) === JSON.stringify(header);
      if (!unchanged) operations.push(this.#headers.put([domain, entry.first], header));
      for (const { key, bytes } of chunks) {
        if (stale.delete(key) && unchanged) continue;
        operations.push({ type: "put", key, value: seal(key, bytes) });
      }
    }
    return [...operations, ...[...stale].map((key): WriteOperation => ({ type: "del", key }))];
  }

  /**
   * Returns the VM's log of which blocks were written in which generations, ordered by their first generations; empty
   * if the VM has none. Throws METADATA_RECORD_INVALID if an entry is damaged.
   */
  async readLog(domain: string): Promise<StoredLogEntry[]> {
    // Exclusive, because a log replaced between reading its headers and its chunks would be inconsistent.
    return this.#store.exclusive(async () => {
      const log: StoredLogEntry[] = [];
      for (const header of await this.#headers.list(domain)) {
        const written: Uint8Array[] = [];
        for (let vbd = 0; vbd < header.written.length; vbd++)
          written.push(await this.#bitmap(domain, vbd, header));
        log.push({ first: header.first, last: header.last, written });
      }
      return log;
    });
  }

  async invalid(): Promise<InvalidRecord[]> {
    const headers = await this.#headers.invalid();
    if (headers.length > 0) return headers;
    return this.#store.exclusive(async () => {
      const invalid: InvalidRecord[] = [];
      for (const { key, value } of await this.#store.entries({ prefix: prefixOf("generation") })) {
        const [domain = ""] = partsOf(key);
        const header = this.#headers.decode(key, value);
        for (let vbd = 0; vbd < header.written.length; vbd++) {
          await this.#bitmap(domain, vbd, header).catch((error) => invalid.push(invalidRecordOf(error)));
        }
      }
      return invalid;
    });
  }

  async #bitmap(domain: string, vbd: number, header: GenerationHeader): Promise<Uint8Array> {
    const { sizeBytes, sha256 } = header.written[vbd]!;
    const keys = Array.from({ length: chunkCountOf(sizeBytes) }, (_, chunk) =>
      keyOf("bitmap", domain, vbd, header.first, chunk),
    );
    const bitmap = new Uint8Array(sizeBytes);
    let offset = 0;
    for (const [index, value] of (await this.#store.getMany(keys)).entries()) {
      const key = keys[index]!;
      if (value === undefined) throw invalidChunk(key, "it is not there");
      const bytes = unseal(key, value);
      if (offset + bytes.byteLength > sizeBytes) throw invalidChunk(key, "it is longer than its header says");
      bitmap.set(bytes, offset);
      offset += bytes.byteLength;
    }
    if (offset !== sizeBytes || digestOf(bitmap) !== sha256) {
      throw invalidChunk(
        keyOf("generation", domain, header.first),
        `the bitmap of disk ${vbd} does not match its digest`,
      );
    }
    return bitmap;
  }

  #headerOrNothing({ key, value }: StoredEntry): GenerationHeader | undefined {
    try {
      return this.#headers.decode(key, value);
    } catch (error) {
      if (error instanceof MetadataError && error.code === "METADATA_RECORD_INVALID") return undefined;
      throw error;
    }
  }
}

type Present = {
  known: ReadonlyMap<string, GenerationHeader | undefined>;
  chunks: readonly string[];
};

function refuseDisorder(domain: string, entries: readonly { first: number; last: number }[]): void {
  let lastEnd = -1;
  for (const { first, last } of entries) {
    if (first <= lastEnd || last < first) {
      const reason = `generations ${first} to ${last} overlap or are out of order`;
      throw invalidChunk(keyOf("generation", domain, first), reason);
    }
    lastEnd = last;
  }
}

function headerOf(entry: StoredLogEntry): GenerationHeader {
  const written = entry.written.map((bitmap) => ({ sizeBytes: bitmap.byteLength, sha256: digestOf(bitmap) }));
  return { first: entry.first, last: entry.last, written };
}

function chunksOf(domain: string, vbd: number, first: number, bitmap: Uint8Array) {
  return Array.from({ length: chunkCountOf(bitmap.byteLength) }, (_, chunk) => ({
    key: keyOf("bitmap", domain, vbd, first, chunk),
    bytes: bitmap.subarray(chunk * BITMAP_CHUNK_SIZE, (chunk + 1) * BITMAP_CHUNK_SIZE),
  }));
}

function chunkCountOf(sizeBytes: number): number {
  return Math.ceil(sizeBytes / BITMAP_CHUNK_SIZE);
}

function digestOf(bytes: Uint8Array): string {
  return createHash("sha256").update(bytes).digest("hex");
}

function invalidChunk(key: string, reason: string): MetadataError {
  return new MetadataError({ code: "METADATA_RECORD_INVALID", key: readableKey(key), reason });
}
