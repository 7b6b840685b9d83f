import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, statfsSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, afterEach, describe, expect, test, vi } from "vitest";
import { CopyAttachment, openUngated } from "../../../../node/data/attachment/copy-attachment.ts";
import { BLOCK_SIZE_BYTES } from "../../../../protocol/units.ts";
import { FileBlockStore } from "../../../../storage/blocks/file-block-store.ts";
import { linuxCalls } from "../../../../storage/files/linux.ts";
import { isInstalled } from "../../../../testnet/harness/is-installed.ts";
import { pattern } from "../../../contract/block-store.contract.ts";

const SIZE_BYTES = 16 << 20;
const MIB_BLOCKS = 256;
const TMPFS = 0x01021994;

const directory = mkdtempSync(join(tmpdir(), "sojourn-copies-"));
afterAll(() => rmSync(directory, { recursive: true }));
afterEach(() => vi.restoreAllMocks());

const showsCache = isInstalled("fincore");
const canDrop = showsCache && linuxCalls() !== undefined && statfsSync(directory).type !== TMPFS;

/** A copy into which blocks arrive, and the contents that it should have. */
class ArrivingCopy {
  readonly path: string;
  readonly expected = Buffer.alloc(SIZE_BYTES);
  #seed = 1;

  constructor(name: string) {
    this.path = join(directory, name);
  }

  async create(): Promise<void> {
    await FileBlockStore.create(this.path, { sizeBytes: SIZE_BYTES }).close();
  }

  async arrive(copies: CopyAttachment, start: number, count: number): Promise<void> {
    const data = pattern(count * BLOCK_SIZE_BYTES, this.#seed++);
    this.expected.set(data, start * BLOCK_SIZE_BYTES);
    await copies.arrive(0, { runs: [{ start, count }], zeroes: [], data });
  }

  cachedBlocks(): number {
    const bytes = execFileSync("fincore", ["--bytes", "--noheadings", "--output", "RES", this.path], {
      encoding: "utf8",
    });
    return Number(bytes) / BLOCK_SIZE_BYTES;
  }
}

describe.skipIf(!canDrop)("the page cache (needs fincore, and its files on a disk)", () => {
  test("bulk data leaves the cache when it is on disk; blocks that the guest writes meanwhile stay", async () => {
    const copy = new ArrivingCopy("bulk");
    await copy.create();
    const copies = CopyAttachment.of([openUngated({ path: copy.path, sizeBytes: SIZE_BYTES })]);
    // Short runs with zero blocks between them, as in a disk with files. The guest writes one of the blocks again.
    for (let run = 0; run < 64; run++) await copy.arrive(copies, run * 48, 32);
    await copy.arrive(copies, 10, 1);
    expect(copy.cachedBlocks()).toBeGreaterThanOrEqual(64 * 32);
    await copies.flush();
    await expect.poll(() => copy.cachedBlocks()).toBe(0);
    for (const block of [5, 700, 3000]) await copy.arrive(copies, block, 1);
    // The kernel may take flushed pages away by itself, so the cache cannot show that they were left alone.
    const drops = vi.spyOn(FileBlockStore.prototype, "dropCached");
    await copies.flush();
    expect(drops).toHaveBeenCalledExactlyOnceWith([]);
    await copies.close();
    expect(readFileSync(copy.path).equals(copy.expected)).toBe(true);
  });

  test("copies that are closed during a flush drop nothing, because their file may be another one by then", async () => {
    const copy = new ArrivingCopy("closing");
    await copy.create();
    const copies = CopyAttachment.of([openUngated({ path: copy.path, sizeBytes: SIZE_BYTES })]);
    await copy.arrive(copies, 0, MIB_BLOCKS);
    const drops = vi.spyOn(linuxCalls()!, "dropCachedLater");
    await Promise.all([copies.flush(), copies.close()]);
    expect(drops).not.toHaveBeenCalled();
  });
});

test("blocks arrive and are flushed on a system without these system calls", async () => {
  const platform = Object.getOwnPropertyDescriptor(process, "platform")!;
  const copy = new ArrivingCopy("fallback");
  await copy.create();
  vi.resetModules();
  Object.defineProperty(process, "platform", { ...platform, value: "other" });
  try {
    const fresh = await import("../../../../node/data/attachment/copy-attachment.ts");
    const copies = fresh.CopyAttachment.of([fresh.openUngated({ path: copy.path, sizeBytes: SIZE_BYTES })]);
    await copy.arrive(copies, 0, MIB_BLOCKS);
    await copies.flush();
    await copies.close();
  } finally {
    Object.defineProperty(process, "platform", platform);
  }
  expect(readFileSync(copy.path).equals(copy.expected)).toBe(true);
});
