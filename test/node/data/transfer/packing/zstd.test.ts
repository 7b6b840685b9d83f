import { randomBytes } from "node:crypto";
import { constants, zstdCompressSync } from "node:zlib";
import { describe, expect, it } from "vitest";
import { isCompressible, pack, unpack } from "../../../../../node/data/transfer/packing/zstd.ts";

const MIB = 1 << 20;
const text = Buffer.from("it was the best of times, it was the worst of times; ".repeat(20_000));

const packed = (data: Uint8Array, sizeBytes: number) => ({ type: "packed", sizeBytes, data }) as const;

describe("when a frame is compressed", () => {
  it("a frame is the same after it was compressed and unpacked", async () => {
    const data = await pack(text, 3);
    expect(data!.length).toBeLessThan(text.length / 10);
    expect(text.equals(await unpack(packed(data!, text.length)))).toBe(true);
  });

  it("a frame that does not shrink is recognized, and not compressed", async () => {
    const random = randomBytes(MIB);
    expect(isCompressible(text)).toBe(true);
    expect(isCompressible(random)).toBe(false);
    expect(await pack(random, 1)).toBeUndefined();
  });

  it("a frame is worth compressing if an eighth of it shrinks", () => {
    const mixed = randomBytes(MIB);
    text.copy(mixed, 256 << 10, 0, 128 << 10);
    expect(isCompressible(mixed)).toBe(true);
  });
});

describe("when a peer's compressed frame is unpacked", () => {
  const windowLog = { params: { [constants.ZSTD_c_windowLog]: 27, [constants.ZSTD_c_compressionLevel]: 19 } };
  const huge = Buffer.alloc(64 * MIB);

  it.each([
    ["that is longer than announced", zstdCompressSync(huge), MIB],
    ["that is shorter than announced", zstdCompressSync(text), text.length + 1],
    ["that ends too early", zstdCompressSync(text).subarray(0, -9), text.length],
    ["that is not compressed", Buffer.alloc(100, 7), 1000],
    ["that needs more memory than any frame", zstdCompressSync(huge, windowLog), MIB],
  ])("a peer's frame %s is refused", async (_what, data, sizeBytes) => {
    await expect(unpack(packed(data, sizeBytes))).rejects.toMatchObject({ code: "PROTOCOL_BAD_FIELD" });
  });
});
