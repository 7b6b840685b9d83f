/** A store in memory that counts how often it is read. */

import type { Scan } from "../../../storage/metadata/key-value-store.ts";
import { MemoryStore } from "../metadata/memory-metadata.ts";

export class CountingStore extends MemoryStore {
  reads = 0;
  /** The reads of whole ranges among them. */
  scans = 0;
  /** The records that those ranges had. */
  scanned = 0;

  override get(key: string): ReturnType<MemoryStore["get"]> {
    this.reads += 1;
    return super.get(key);
  }

  override getMany(keys: readonly string[]): ReturnType<MemoryStore["getMany"]> {
    this.reads += keys.length;
    return super.getMany(keys);
  }

  override async entries(scan: Scan): ReturnType<MemoryStore["entries"]> {
    this.reads += 1;
    this.scans += 1;
    const entries = await super.entries(scan);
    this.scanned += entries.length;
    return entries;
  }
}
