import { randomBytes } from "node:crypto";
import { constants, zstdCompressSync } from "node:zlib";
import { afterEach, describe, expect, it } from "vitest";
import { PackingStream, UnpackingStream } from "../../../../../node/data/transfer/packing/zstd-stream.ts";

const MIB = 1 << 20;
const text = Buffer.from("it was the best of times, it was the worst of times; ".repeat(20_000));

const open: { close(): void }[] = [];
afterEach(() => {
  for (const stream of open.splice(0)) stream.close();
});

function pair(): { packing: PackingStream; unpacking: UnpackingStream } {
  const streams = { packing: new PackingStream(), unpacking: new UnpackingStream() };
  open.push(streams.packing, streams.unpacking);
  return streams;
}

const next = (data: Uint8Array, sizeBytes: number, isFirst = true) =>
  ({ type: "packed-next", isFirst, sizeBytes, data }) as const;

describe("when the frames of a channel are compressed as one stream", () => {
  it("frames come back as they were, and do not repeat what earlier ones had", async () => {
    const { packing, unpacking } = pair();
    const random = randomBytes(MIB);
    const frames = [random, text, Buffer.from("x"), random, randomBytes(10_000)];
    const packed = await Promise.all(frames.map((frame) => packing.pack(frame, { level: 3 })));
    expect(packed.map(({ isFirst }) => isFirst)).toEqual([true, false, false, false, false]);
    expect(packed[3]!.data.length).toBeLessThan(MIB / 100);
    for (const [index, message] of packed.entries()) {
      expect(frames[index]!.equals(await unpacking.unpack(message))).toBe(true);
    }
  });

  it("a new stream begins when another level is chosen, but not with each frame", async () => {
    const { packing, unpacking } = pair();
    const begun: number[] = [];
    for (let index = 0; index < 12; index++) {
      const level = index < 1 ? 1 : 3;
      const packed = await packing.pack(text, { level });
      if (packed.isFirst) begun.push(level);
      expect(text.equals(await unpacking.unpack(packed))).toBe(true);
    }
    expect(begun).toEqual([1, 3]);
  });

  it("a page that was sent long ago, and has changed a little, comes as a difference if the window is long", async () => {
    const page = randomBytes(64 << 10);
    const changed = Buffer.from(page);
    changed.write("another word", 30_000);
    const frames = [page, ...Array.from({ length: 8 }, () => randomBytes(MIB)), changed];
    for (const isLong of [true, false]) {
      const packing = new PackingStream();
      const unpacking = new UnpackingStream({ isLong });
      open.push(packing, unpacking);
      const lengths: number[] = [];
      for (const frame of frames) {
        const packed = await packing.pack(frame, { level: 1, isLong });
        lengths.push(packed.data.length);
        expect(frame.equals(await unpacking.unpack(packed))).toBe(true);
      }
      expect(lengths.at(-1)! < page.length / 50).toBe(isLong);
    }
  });

  it("a long window is kept when a stronger level would do, and given up for a faster one or a fast link", async () => {
    const { packing } = pair();
    const wanted = [
      { level: 3, isLong: true },
      { level: 8, isLong: true },
      { level: 1, isLong: true },
      { level: 1, isLong: false },
    ];
    const begun: unknown[] = [];
    // After at most 16 MiB the settings are chosen again.
    const frame = Buffer.alloc(16 * MIB);
    for (const settings of wanted) {
      const packed = await packing.pack(frame, settings);
      if (packed.isFirst) begun.push(settings);
    }
    expect(begun).toEqual([wanted[0], wanted[2], wanted[3]]);
  });

  it("no frame is compressed after the channel has ended", async () => {
    const { packing } = pair();
    await packing.pack(text, { level: 1 });
    packing.close();
    await expect(packing.pack(text, { level: 1 })).rejects.toThrow();
  });
});

describe("when a peer's frame of a stream is unpacked", () => {
  const huge = Buffer.alloc(64 * MIB);
  const windowLog = { params: { [constants.ZSTD_c_windowLog]: 27, [constants.ZSTD_c_compressionLevel]: 19 } };

  it.each([
    ["if it is longer than announced", next(zstdCompressSync(huge), MIB)],
    ["if it is shorter than announced", next(zstdCompressSync(text), text.length + 1)],
    ["if it is cut off", next(zstdCompressSync(text).subarray(0, -9), text.length)],
    ["if it is not compressed data", next(Buffer.alloc(100, 7), 1000)],
    ["if it needs more memory than allowed", next(zstdCompressSync(huge, windowLog), huge.length)],
    ["if no stream was begun", next(zstdCompressSync(text), text.length, false)],
  ])("a frame is refused %s", async (_what, message) => {
    await expect(pair().unpacking.unpack(message)).rejects.toMatchObject({ code: "PROTOCOL_BAD_FIELD" });
  });

  it("a long window is refused until the migration is admitted", async () => {
    const { packing, unpacking } = pair();
    const packed = await packing.pack(text, { level: 1, isLong: true });
    await expect(unpacking.unpack(packed)).rejects.toMatchObject({ code: "PROTOCOL_BAD_FIELD" });
    unpacking.allowLong();
    expect(text.equals(await unpacking.unpack(packed))).toBe(true);
    const params = { [constants.ZSTD_c_windowLog]: 27 };
    const huger = zstdCompressSync(Buffer.alloc(65 * MIB), { params });
    await expect(unpacking.unpack(next(huger, 65 * MIB)).then(() => "unpacked")).rejects.toMatchObject({
      code: "PROTOCOL_BAD_FIELD",
    });
  });

  it("a frame is refused after another one that was refused", async () => {
    const { packing, unpacking } = pair();
    await expect(unpacking.unpack(next(zstdCompressSync(huge), MIB))).rejects.toThrow();
    await packing.pack(text, { level: 1 });
    const packed = await packing.pack(text, { level: 1 });
    await expect(unpacking.unpack(packed)).rejects.toMatchObject({ code: "PROTOCOL_BAD_FIELD" });
  });
});
