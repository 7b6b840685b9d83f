import { mkdtempSync, rmSync, statSync, truncateSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, describe, expect, it, vi } from "vitest";
import { FileBlockStore } from "../../../storage/blocks/file-block-store.ts";
import { linuxCalls } from "../../../storage/files/linux.ts";
import { blockStoreContract, bytesOf, pattern } from "../../contract/block-store.contract.ts";

const MIB = 1 << 20;
const directory = mkdtempSync(join(tmpdir(), "sojourn-file-store-"));
afterAll(() => rmSync(directory, { recursive: true }));
let count = 0;
const newPath = () => join(directory, `vbd-${count++}`);

blockStoreContract("file store", async (options) => FileBlockStore.create(newPath(), options));

describe("file block store", () => {
  it("a new file store has exactly the requested size, takes no disk space, and never replaces a file", async () => {
    const path = newPath();
    const store = FileBlockStore.create(path, { sizeBytes: 10 * MIB + 3 });
    expect(statSync(path)).toMatchObject({ size: 10 * MIB + 3, blocks: 0 });
    expect(() => FileBlockStore.create(path, { sizeBytes: MIB })).toThrow("STORAGE_EXISTS");
    expect(statSync(path).size).toBe(10 * MIB + 3);
    await store.close();
  });

  it("with keepSpace, trimmed ranges of a file read as zero but keep their disk space", async () => {
    const path = newPath();
    writeFileSync(path, pattern(4 * MIB, 1), { flush: true });
    const store = FileBlockStore.open(path);
    const before = statSync(path).blocks;
    await store.keepSpace(true);
    for (const length of [MIB / 2, 2 * MIB]) {
      await store.trim(0, length);
      await store.writeZeroes(0, length, { mayUnmap: true });
    }
    await store.flush();
    expect(
      Buffer.from(await bytesOf(store))
        .subarray(0, 2 * MIB)
        .equals(Buffer.alloc(2 * MIB)),
    ).toBe(true);
    expect(statSync(path).blocks).toBe(before);
    await store.keepSpace(false);
    await store.trim(0, 2 * MIB);
    expect(statSync(path).blocks).toBeLessThan(before);
    await store.close();
  });

  it("a file store looks for the end of a run of data only once, even if it is queried piece by piece", async () => {
    const path = newPath();
    writeFileSync(path, pattern(4 * MIB, 1), { flush: true });
    truncateSync(path, 6 * MIB);
    const store = FileBlockStore.open(path);
    const seeks = vi.spyOn(linuxCalls()!, "seekHoleLater");
    const found = [];
    for (let offset = 0; offset < 6 * MIB; offset += MIB / 2)
      found.push(...(await store.extents(offset, MIB / 2))!);
    expect(seeks).toHaveBeenCalledTimes(1);
    expect(found.map(({ offset, hole }) => (hole ? -offset : offset) / MIB)).toEqual([
      ...[0, 0.5, 1, 1.5, 2, 2.5, 3, 3.5],
      ...[-4, -4.5, -5, -5.5],
    ]);
    seeks.mockRestore();
    await store.close();
  });

  it("a file store refuses a file that is too small or does not exist, and does not change it", () => {
    const path = newPath();
    writeFileSync(path, pattern(5000, 1));
    expect(() => FileBlockStore.open(path, { sizeBytes: 8192 })).toThrow("STORAGE_SIZE_MISMATCH");
    expect(() => FileBlockStore.open(newPath())).toThrow("STORAGE_NOT_FOUND");
    expect(() => FileBlockStore.open(directory, { readOnly: true })).toThrow("STORAGE_IO");
    expect(statSync(path).size).toBe(5000);
  });

  it("a file store does not touch the rest of a larger file until it grows to that size", async () => {
    const path = newPath();
    writeFileSync(path, pattern(5000, 1));
    const store = FileBlockStore.open(path, { sizeBytes: 4096 });
    const extents = store.extents(0, 4096);
    // `extents` must return a promise, because the file system may take seconds to answer. Guests have to be served
    // meanwhile.
    expect(extents).toBeInstanceOf(Promise);
    expect(await extents).toMatchObject([{ offset: 0, length: 4096 }]);
    expect(() => store.write(4095, pattern(2, 2))).toThrow("STORAGE_OUT_OF_RANGE");
    expect(() => store.grow(5001)).toThrow("STORAGE_IO");
    expect(() => store.grow(4095)).toThrow("STORAGE_IO");
    store.grow(5000);
    expect(await bytesOf(store)).toEqual(pattern(5000, 1));
    await store.write(4999, pattern(1, 2));
    await store.close();
    expect(statSync(path).size).toBe(5000);
  });

  it("a file store has the same contents after it is closed and opened again", async () => {
    const path = newPath();
    const store = FileBlockStore.create(path, { sizeBytes: 9000 });
    await store.write(100, pattern(8000, 3));
    const bytes = await bytesOf(store);
    await store.close();
    const again = FileBlockStore.open(path, { sizeBytes: 9000 });
    expect(await bytesOf(again)).toEqual(bytes);
    await again.close();
  });

  it("a file store that was opened for reading refuses writes, zeroes and trims", async () => {
    const path = newPath();
    writeFileSync(path, pattern(4096, 1));
    const store = FileBlockStore.open(path, { readOnly: true });
    expect(() => store.write(0, new Uint8Array(1))).toThrow("STORAGE_READ_ONLY");
    expect(() => store.writeZeroes(0, 1, { mayUnmap: true })).toThrow("STORAGE_READ_ONLY");
    expect(() => store.trim(0, 4096)).toThrow("STORAGE_READ_ONLY");
    expect(await bytesOf(store)).toEqual(pattern(4096, 1));
    await store.close();
  });

  it("a file store reads and writes within the call, without a promise", async () => {
    const store = FileBlockStore.create(newPath(), { sizeBytes: MIB });
    expect(store.write(0, pattern(4096, 1))).toBeUndefined();
    expect(store.read(0, new Uint8Array(4096))).toBeUndefined();
    await store.flush();
    await store.close();
  });

  it("reading a file store fails with STORAGE_IO if another program has truncated the file", async () => {
    const path = newPath();
    const store = FileBlockStore.create(path, { sizeBytes: MIB });
    truncateSync(path, 100);
    await expect(store.read(0, new Uint8Array(4096))).rejects.toThrow("STORAGE_IO");
    await store.close();
  });

  it("closing a file store waits for long operations that are still running", async () => {
    const path = newPath();
    const store = FileBlockStore.create(path, { sizeBytes: 16 * MIB });
    await store.write(0, pattern(16 * MIB, 1));
    const zeroed = store.writeZeroes(1, 15 * MIB, { mayUnmap: false });
    const flushed = store.flush();
    await store.close();
    await Promise.all([zeroed, flushed]);
    const again = FileBlockStore.open(path);
    const target = new Uint8Array(15 * MIB).fill(1);
    await again.read(1, target);
    expect(target.every((byte) => byte === 0)).toBe(true);
    await again.close();
  });

  it.skipIf(linuxCalls() === undefined)(
    "trimmed and unmapped ranges of a file, long or short, no longer take disk space",
    async () => {
      const path = newPath();
      const store = FileBlockStore.create(path, { sizeBytes: 8 * MIB });
      await store.write(0, pattern(8 * MIB, 1));
      await store.flush();
      const full = statSync(path).blocks;
      await store.trim(0, 4 * MIB);
      await store.writeZeroes(4 * MIB, 2 * MIB, { mayUnmap: true });
      await store.writeZeroes(6 * MIB, 4096, { mayUnmap: true });
      expect(statSync(path).blocks).toBeLessThan(full / 3);
      expect(await store.extents(0, 8 * MIB)).toEqual([
        { offset: 0, length: 6 * MIB + 4096, hole: true, zero: true },
        { offset: 6 * MIB + 4096, length: 2 * MIB - 4096, hole: false, zero: false },
      ]);
      await store.close();
    },
  );

  it.skipIf(linuxCalls() === undefined)(
    "ranges zeroed with mayUnmap: false keep their disk space",
    async () => {
      const path = newPath();
      const store = FileBlockStore.create(path, { sizeBytes: 4 * MIB });
      await store.writeZeroes(0, 2 * MIB, { mayUnmap: false });
      await store.flush();
      expect(statSync(path).blocks * 512).toBeGreaterThanOrEqual(2 * MIB);
      await store.close();
    },
  );
});
