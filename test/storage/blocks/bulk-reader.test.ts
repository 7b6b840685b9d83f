import { execFileSync } from "node:child_process";
import fs, {
  closeSync,
  mkdirSync,
  mkdtempSync,
  openSync,
  rmSync,
  truncateSync,
  writeFileSync,
} from "node:fs";
import { syncBuiltinESMExports } from "node:module";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, afterEach, beforeEach, describe, expect, type TestContext, test, vi } from "vitest";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { BulkReader } from "../../../storage/blocks/bulk-reader.ts";
import { allocatedNonZeroBlocks } from "../../../storage/blocks/digests.ts";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { DiskThreads } from "../../../storage/files/disk-threads.ts";
import { linuxCalls } from "../../../storage/files/linux.ts";
import { pattern } from "../../contract/block-store.contract.ts";
import { mayMount } from "../../privileges.ts";
import { holdPages } from "../held-pages.ts";

const MIB = 1 << 20;
const SIZE_BYTES = 24 * MIB;
/** How much a guest has in the cache at most. A user may lock that much memory. */
const HELD_BYTES = 4 * MIB;

/** Pages leave the cache when nothing was read for a moment. This limit only bounds a hang. */
const PATIENCE = { timeout: 60_000 };

const directory = mkdtempSync(join(tmpdir(), "sojourn-bulk-reader-"));
afterAll(() => rmSync(directory, { recursive: true }));
const path = join(directory, "vbd");
const contents = Buffer.from(pattern(SIZE_BYTES, 1));

const calls = linuxCalls();
const pageBytes = calls?.pageBytes ?? 4096;
const PIECE_PAGES = MIB / pageBytes;
writeFileSync(path, "");
const probed = openSync(path, "r");
const hasReader = BulkReader.of({ fd: probed, threads: new DiskThreads() }, async () => {}) !== undefined;
closeSync(probed);

/** Reads a part of the store in pieces, as a migration does. Returns how many pieces had to come from the disk. */
async function readPart(store: FileBlockStore, start: number, end: number): Promise<number> {
  const found = Buffer.alloc(end - start);
  let late = 0;
  for (let offset = start; offset < end; offset += MIB) {
    const done = store.read(offset, found.subarray(offset - start, offset - start + MIB), "bulk");
    if (done !== undefined) late++;
    await done;
  }
  expect(found.equals(contents.subarray(start, end))).toBe(true);
  return late;
}

const readAll = (store: FileBlockStore): Promise<number> => readPart(store, 0, SIZE_BYTES);

describe.skipIf(!hasReader)(
  "a migration's reads and the page cache (needs a file system such as ext4 or XFS)",
  () => {
    let fd: number;
    const releases: (() => void)[] = [];
    beforeEach(async () => {
      writeFileSync(path, contents, { flush: true });
      fd = openSync(path, "r");
      await vi.waitFor(async () => {
        await calls!.dropCachedLater(fd, { offset: 0, length: SIZE_BYTES });
        expect(cachedPages()).toEqual([]);
      }, PATIENCE);
    });
    afterEach(() => {
      releaseGuestPages();
      vi.restoreAllMocks();
      closeSync(fd);
    });

    /** Returns the numbers of the file's pages that are in the cache. */
    function cachedPages(): number[] {
      const pages = calls!.cachedPages(fd, { offset: 0, length: SIZE_BYTES })!;
      return [...pages.entries()].flatMap(([page, state]) => ((state & 1) === 1 ? [page] : []));
    }

    /**
     * Checks that what was read has left the cache. The kernel may leave single pages there: those that another processor
     * core has just put on its own list.
     */
    function expectAllLeft(): void {
      expect(cachedPages().length).toBeLessThan(PIECE_PAGES / 4);
    }

    /** Has a range in the cache, as a guest that keeps using it. */
    function useAsGuest({ skip }: TestContext, offset: number, length: number): void {
      releases.push(holdPages(fd, offset, length) ?? skip("needs the right to lock 4 MiB of memory"));
    }

    function releaseGuestPages(): void {
      for (const release of releases.splice(0)) release();
    }

    /** Returns a function that lists the pages whose removal was asked for since this call. */
    function watchRemovals(): () => Set<number> {
      const drops = vi.spyOn(calls!, "dropCachedLater");
      const pagesOf = ({ offset, length }: { offset: number; length: number }): number[] =>
        Array.from({ length: length / pageBytes }, (_, index) => offset / pageBytes + index);
      return () => new Set(drops.mock.calls.flatMap(([, range]) => pagesOf(range)));
    }

    test("what they bring into the cache leaves it again", async () => {
      const store = FileBlockStore.open(path);
      expect(await readAll(store)).toBeGreaterThan(0);
      await vi.waitFor(expectAllLeft, PATIENCE);
      await store.close();
    });

    test("several readers do not disturb each other", async () => {
      const store = FileBlockStore.open(path);
      const parts = [0, 1, 2, 3].map((part) => (part * SIZE_BYTES) / 4);
      await Promise.all(parts.map((start) => readPart(store, start, start + SIZE_BYTES / 4)));
      await vi.waitFor(expectAllLeft, PATIENCE);
      await store.close();
    });

    test("one removal runs at a time, so that closing waits for one at most", async () => {
      const store = FileBlockStore.open(path);
      const { dropCachedLater } = calls!;
      let running = 0;
      let most = 0;
      const drops = vi.spyOn(calls!, "dropCachedLater").mockImplementation(async (...parameters) => {
        most = Math.max(most, ++running);
        await dropCachedLater(...parameters);
        running--;
      });
      await Promise.all([0, 1, 2].map((part) => store.dropCached([{ offset: part * MIB, length: MIB }])));
      expect(drops).toHaveBeenCalledTimes(3);
      expect(most).toBe(1);
      await store.close();
    });

    test("closing does not wait for more than the removal that runs, because a guest may be frozen", async () => {
      const store = FileBlockStore.open(path);
      await readAll(store);
      const drops = vi.spyOn(calls!, "dropCachedLater");
      const dropped = store.dropCached([0, 1, 2].map((part) => ({ offset: part * MIB, length: MIB })));
      const begun = drops.mock.calls.length;
      await store.close();
      await dropped;
      expect(drops).toHaveBeenCalledTimes(begun);
    });

    test("all stores together leave a thread to the guests", async () => {
      let running = 0;
      let most = 0;
      const { read } = fs;
      const reads = vi.spyOn(fs, "read").mockImplementation(((...parameters: Parameters<typeof read>) => {
        const done = parameters.pop() as unknown as (...results: unknown[]) => void;
        most = Math.max(most, ++running);
        const count = (...results: unknown[]): void => {
          running--;
          done(...results);
        };
        (read as (...parameters: unknown[]) => void)(...parameters, count);
      }) as unknown as typeof read);
      syncBuiltinESMExports();
      const stores = [FileBlockStore.open(path), FileBlockStore.open(path)];
      const parts = [0, 6, 12, 18].map((part) => part * MIB);
      await Promise.all(stores.flatMap((store) => parts.map((start) => readPart(store, start, start + MIB))));
      reads.mockRestore();
      syncBuiltinESMExports();
      expect(most).toBe(3);
      for (const store of stores) await store.close();
    });

    test("what the guest has in the cache stays there", async (context) => {
      useAsGuest(context, 5 * MIB, 2 * MIB);
      useAsGuest(context, 12.25 * MIB, pageBytes);
      const before = cachedPages();
      expect(before).toHaveLength(2 * PIECE_PAGES + 1);
      const removed = watchRemovals();
      const store = FileBlockStore.open(path);
      await readAll(store);
      await expect.poll(() => removed().size).toBeGreaterThanOrEqual(SIZE_BYTES / pageBytes - before.length);
      await store.close();
      const asked = removed();
      expect(before.filter((page) => asked.has(page))).toEqual([]);
    });

    test("a disk that is in the cache is read at once, and stays", async (context) => {
      useAsGuest(context, 0, HELD_BYTES);
      const removed = watchRemovals();
      const store = FileBlockStore.open(path);
      // The kernel may be moving a page to another place in memory. Then this page has to be waited for.
      let late = 0;
      for (let read = 0; read < SIZE_BYTES; read += HELD_BYTES) late += await readPart(store, 0, HELD_BYTES);
      expect(late).toBeLessThan(4);
      // One more piece has to leave the cache. Its removal is the sign that the reader has tidied up.
      await readPart(store, HELD_BYTES, HELD_BYTES + MIB);
      await expect.poll(() => removed().size).toBeGreaterThan(0);
      await store.close();
      expect(Math.min(...removed())).toBeGreaterThanOrEqual(HELD_BYTES / pageBytes);
    });

    test("a single block that is on the disk only does not stop the event loop either", async () => {
      const store = FileBlockStore.open(path);
      // Looking into the cache makes the kernel fetch the block. If this process loses its core just then, the block is
      // there in time. So one block of each MiB is read.
      const reads = Array.from({ length: SIZE_BYTES / MIB }, (_, index) => {
        const target = Buffer.alloc(pageBytes);
        return { offset: index * MIB, target, done: store.read(index * MIB, target, "bulk") };
      });
      expect(reads.some(({ done }) => done instanceof Promise)).toBe(true);
      // Closing waits for the reads.
      await store.close();
      for (const { offset, target } of reads)
        expect(target.equals(contents.subarray(offset, offset + pageBytes))).toBe(true);
      await Promise.all(reads.map(({ done }) => done));
    });

    test("a file that was truncated is an error", async () => {
      const store = FileBlockStore.open(path);
      truncateSync(path, 3 * MIB);
      await expect(store.read(2 * MIB, Buffer.alloc(2 * MIB), "bulk")).rejects.toThrow(/truncated/);
      await store.close();
    });

    test("the search for zero blocks leaves out what is on the disk only, unless it has to be exact", async (context) => {
      writeFileSync(path, Buffer.alloc(HELD_BYTES), { flush: true });
      useAsGuest(context, 0, HELD_BYTES);
      const store = FileBlockStore.open(path);
      expect((await allocatedNonZeroBlocks(store))!.population).toBe(0);
      await store.close();
      releaseGuestPages();
      await vi.waitFor(async () => {
        await calls!.dropCachedLater(fd, { offset: 0, length: SIZE_BYTES });
        expect(cachedPages()).toEqual([]);
      }, PATIENCE);
      const cold = FileBlockStore.open(path);
      expect((await allocatedNonZeroBlocks(cold))!.population).toBe(HELD_BYTES / BLOCK_SIZE_BYTES);
      expect(cachedPages()).toEqual([]);
      expect((await allocatedNonZeroBlocks(cold, { isExact: true }))!.population).toBe(0);
      await vi.waitFor(expectAllLeft, PATIENCE);
      await cold.close();
    });
  },
);

test("a call waits for a thread only while others have all of them, also if one fails", async () => {
  const threads = new DiskThreads();
  const ends = [0, 1, 2].map(() => Promise.withResolvers<void>());
  const running = ends.map(({ promise }) => threads.bulk(() => promise));
  const order: string[] = [];
  const next = threads.bulk(async () => order.push("next"));
  order.push("end");
  ends[1]!.reject(new Error("as asked"));
  await expect(running[1]).rejects.toThrow("as asked");
  await next;
  expect(order).toEqual(["end", "next"]);
  for (const { resolve } of ends) resolve();
  await Promise.allSettled(running);
});

test.skipIf(calls === undefined)(
  "there is no reader where the file system cannot read from the cache alone",
  () => {
    const fd = openSync("/proc/self/status", "r");
    expect(BulkReader.of({ fd, threads: new DiskThreads() }, async () => {})).toBe(undefined);
    closeSync(fd);
  },
);

test.skipIf(!hasReader || !mayMount())(
  "pages are found through overlayfs too (needs the right to mount)",
  () => {
    const [lower, upper, work, merged] = ["lower", "upper", "work", "merged"].map((name) =>
      join(directory, name),
    );
    for (const folder of [lower, upper, work, merged]) mkdirSync(folder!);
    writeFileSync(join(lower!, "vbd"), contents.subarray(0, MIB));
    const folders = `lowerdir=${lower},upperdir=${upper},workdir=${work}`;
    execFileSync("mount", ["-t", "overlay", "-o", folders, "overlay", merged!]);
    try {
      const fd = openSync(join(merged!, "vbd"), "r");
      expect(calls!.cachedPages(fd, { offset: 0, length: MIB })).toEqual(new Uint8Array(PIECE_PAGES).fill(1));
      closeSync(fd);
    } finally {
      execFileSync("umount", [merged!]);
    }
  },
);

test("a migration reads its disks on a system without these system calls", async () => {
  const platform = Object.getOwnPropertyDescriptor(process, "platform")!;
  writeFileSync(path, contents);
  vi.resetModules();
  Object.defineProperty(process, "platform", { ...platform, value: "other" });
  try {
    const fresh = await import("../../../storage/blocks/file-block-store.ts");
    const store = fresh.FileBlockStore.open(path);
    expect(await readAll(store)).toBe(0);
    await store.close();
  } finally {
    Object.defineProperty(process, "platform", platform);
  }
});
