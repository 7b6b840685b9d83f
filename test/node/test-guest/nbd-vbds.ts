/** Disks for test guests. They are stored in memory, behind the real NBD server on a unix socket. */

import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { VbdAttachment } from "../../../node/hypervisors/hypervisor.ts";
import { listenForGuests } from "../../../node/hypervisors/qmp/guest-sockets.ts";
import type { BlockStore, Completion } from "../../../storage/blocks/block-store.ts";
import { ExportRegistry } from "../../../storage/nbd/export-registry.ts";
import { NbdServer } from "../../../storage/nbd/server.ts";
import { MemoryBlockStore } from "../../storage/blocks/memory-block-store.ts";

/** Counts the requests to a disk, so that tests can wait for a number of them. */
export class CountingStore implements BlockStore {
  requests = 0;
  readonly #store: MemoryBlockStore;
  #waiting: { count: number; resolve: () => void }[] = [];
  #hold: PromiseWithResolvers<void> | undefined;
  #held: PromiseWithResolvers<void> | undefined;

  constructor(store: MemoryBlockStore) {
    this.#store = store;
  }

  get sizeBytes(): number {
    return this.#store.sizeBytes;
  }

  grow(sizeBytes: number): void {
    this.#store.grow(sizeBytes);
  }

  /** Resolves after this many more requests. */
  further(requests: number): Promise<void> {
    return new Promise((resolve) => this.#waiting.push({ count: this.requests + requests, resolve }));
  }

  /** From now on, writes are carried out, but their answers are held back. */
  hold(): void {
    this.#hold = Promise.withResolvers();
    this.#held = Promise.withResolvers();
  }

  /** Resolves when a write has been carried out and its answer is held back. */
  held(): Promise<void> {
    return this.#held?.promise ?? Promise.resolve();
  }

  release(): void {
    this.#hold?.resolve();
    this.#hold = undefined;
  }

  read(offset: number, target: Uint8Array): Completion {
    this.#count();
    return this.#store.read(offset, target);
  }

  write(offset: number, data: Uint8Array): Completion {
    this.#count();
    const done = this.#store.write(offset, data);
    if (!this.#hold) return done;
    this.#held?.resolve();
    return this.#hold.promise;
  }

  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }): Completion {
    this.#count();
    return this.#store.writeZeroes(offset, length, options);
  }

  trim(offset: number, length: number): Completion {
    this.#count();
    return this.#store.trim(offset, length);
  }

  flush(): Completion {
    this.#count();
    return this.#store.flush();
  }

  extents(offset: number, length: number): ReturnType<BlockStore["extents"]> {
    return this.#store.extents(offset, length);
  }

  close(): Promise<void> {
    return this.#store.close();
  }

  #count(): void {
    this.requests++;
    const due = this.#waiting.filter(({ count }) => count <= this.requests);
    this.#waiting = this.#waiting.filter(({ count }) => count > this.requests);
    for (const { resolve } of due) resolve();
  }
}

export type NbdVbds = {
  dir: string;
  /** The folder with the socket for QEMU processes that run as other users. */
  guestSockets: string;
  vbds: VbdAttachment[];
  stores: CountingStore[];
  /** Serves the disks on one more socket. */
  listen(unixPath: string): Promise<unknown>;
  /** Makes every disk larger. */
  grow(bytes: number): void;
  /** Closes every connection and listens again, as when the daemon restarts. */
  restart(): Promise<void>;
  close(): Promise<void>;
};

export async function serveVbds(sizes: readonly number[]): Promise<NbdVbds> {
  const dir = await mkdtemp(join(tmpdir(), "sjw-"));
  const socketPath = join(dir, "nbd");
  const guestSockets = join(dir, "guests");
  const stores = sizes.map((sizeBytes) => new CountingStore(new MemoryBlockStore({ sizeBytes })));
  const serve = async (): Promise<NbdServer> => {
    const exports = new ExportRegistry();
    for (const [index, store] of stores.entries()) {
      const common = { readOnly: false, description: "", canMultiConn: true, listed: false };
      exports.add({ ...common, name: `vbd-${index}`, store });
    }
    const server = new NbdServer({ exports });
    await server.listen({ unixPath: socketPath });
    await listenForGuests(server, { guestSockets, nbdSocket: socketPath });
    return server;
  };
  let server = await serve();
  const vbds = sizes.map((sizeBytes, index) => ({
    name: `xvd${String.fromCharCode(97 + index)}`,
    sizeBytes,
    socketPath,
    exportName: `vbd-${index}`,
  }));
  return {
    dir,
    guestSockets,
    stores,
    vbds,
    listen: (unixPath) => server.listen({ unixPath }),
    grow: (bytes) => {
      for (const [index, vbd] of vbds.entries()) stores[index]!.grow((vbd.sizeBytes += bytes));
    },
    restart: async () => {
      await server.stop();
      server = await serve();
    },
    close: async () => {
      await server.stop();
      await rm(dir, { recursive: true, force: true });
    },
  };
}
