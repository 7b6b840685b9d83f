/**
 * A host's disk with a write cache that loses data when the power is cut. This class keeps the blocks written since
 * the last flush in memory. At a power cut, each of them is lost with a chance of one half; the others reach the
 * disk. Real disks can also lose any of these blocks, in any order.
 */

import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { type BlockStore, blocksTouched, type Completion } from "../../../storage/blocks/block-store.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { ExportRegistry } from "../../../storage/nbd/export-registry.ts";
import { NbdServer } from "../../../storage/nbd/server.ts";

const EXPORT = "data";

class VolatileStore implements BlockStore {
  readonly sizeBytes: number;
  readonly #disk: FileBlockStore;
  readonly #cache = new Map<number, Buffer>();
  /** Set by `failAtFlush`. The next flush of new data then does not end until `cutPower` is called. */
  #failure: { isNear(): void; promise: Promise<void>; resolve(): void } | undefined;

  constructor(disk: FileBlockStore) {
    this.#disk = disk;
    this.sizeBytes = disk.sizeBytes;
  }

  read(offset: number, target: Uint8Array): Completion {
    this.#disk.read(offset, target);
    this.#eachCached(offset, target.length, (cached, at) => {
      const from = Math.max(0, offset - at);
      target.set(cached.subarray(from, offset + target.length - at), Math.max(0, at - offset));
    });
  }

  write(offset: number, data: Uint8Array): Completion {
    const { start, count } = blocksTouched(offset, data.length);
    for (let block = start; block < start + count; block++) {
      const at = block * BLOCK_SIZE_BYTES;
      const bytes = this.#cache.get(block) ?? Buffer.alloc(Math.min(BLOCK_SIZE_BYTES, this.sizeBytes - at));
      if (!this.#cache.has(block)) this.#disk.read(at, bytes);
      const from = Math.max(0, at - offset);
      bytes.set(data.subarray(from, at + bytes.length - offset), Math.max(0, offset - at));
      this.#cache.set(block, bytes);
    }
  }

  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }): Completion {
    this.#eachCached(offset, length, (cached, at) => {
      cached.fill(0, Math.max(0, offset - at), offset + length - at);
    });
    return this.#disk.writeZeroes(offset, length, options);
  }

  /** Does nothing: a disk may ignore a trim. */
  trim(): Completion {}

  flush(): Completion {
    if (this.#failure === undefined || this.#cache.size === 0) return void this.#store(() => true);
    this.#failure.isNear();
    return this.#failure.promise;
  }

  failAtFlush(): Promise<void> {
    return new Promise((isNear) => {
      this.#failure = { isNear, ...Promise.withResolvers<void>() };
    });
  }

  extents(): undefined {
    return undefined;
  }

  async close(): Promise<void> {
    await this.#disk.close();
  }

  /** Cuts the power. Returns how many blocks were lost. */
  cutPower(random: () => number): number {
    const lost = this.#store(() => random() < 0.5);
    this.#failure?.resolve();
    this.#failure = undefined;
    return lost;
  }

  #store(isKept: () => boolean): number {
    let lost = 0;
    for (const [block, bytes] of this.#cache) {
      if (isKept()) this.#disk.write(block * BLOCK_SIZE_BYTES, bytes);
      else lost += 1;
    }
    this.#cache.clear();
    return lost;
  }

  #eachCached(offset: number, length: number, change: (cached: Buffer, at: number) => void): void {
    const { start, count } = blocksTouched(offset, length);
    for (let block = start; block < start + count; block++) {
      const cached = this.#cache.get(block);
      if (cached !== undefined) change(cached, block * BLOCK_SIZE_BYTES);
    }
  }
}

export class VolatileDisk {
  readonly #store: VolatileStore;
  readonly #server: NbdServer;
  /** The disk's address, to be used as `file=` in QEMU's arguments. */
  readonly url: string;

  private constructor(store: VolatileStore, { server, url }: { server: NbdServer; url: string }) {
    this.#store = store;
    this.#server = server;
    this.url = url;
  }

  static async open(path: string, { sizeBytes }: { sizeBytes: number }): Promise<VolatileDisk> {
    const store = new VolatileStore(FileBlockStore.open(path, { sizeBytes }));
    const exports = new ExportRegistry();
    const description = "a disk that loses its cache";
    exports.add({ name: EXPORT, store, readOnly: false, description, canMultiConn: false, listed: false });
    const server = new NbdServer({ exports });
    const unixPath = `${path}.sock`;
    await server.listen({ unixPath });
    return new VolatileDisk(store, { server, url: `nbd:unix:${unixPath}:exportname=${EXPORT}` });
  }

  /**
   * Makes the next flush of new data hang, and resolves when it has begun. The flush saves nothing; `cutPower` ends
   * it.
   */
  failAtFlush(): Promise<void> {
    return this.#store.failAtFlush();
  }

  /** Cuts the power. Call it when no process writes to the disk any more. Returns how many blocks were lost. */
  cutPower(random: () => number): number {
    return this.#store.cutPower(random);
  }

  async close(): Promise<void> {
    await this.#server.stop();
    await this.#store.close();
  }
}
