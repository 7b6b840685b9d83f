import { randomBytes } from "node:crypto";
import { zstdCompressSync } from "node:zlib";
import { expect, it } from "vitest";
import { decode } from "../../../../../node/data/migration/session.ts";
import { codec } from "../../../../../node/data/transfer/codec.ts";
import { framesAhead, levelFor } from "../../../../../node/data/transfer/packing/level.ts";
import { Packer, presentAbilities } from "../../../../../node/data/transfer/packing/packer.ts";
import { PACKING_THREADS } from "../../../../../node/data/transfer/packing/zstd.ts";
import { PackingStream, UnpackingStream } from "../../../../../node/data/transfer/packing/zstd-stream.ts";
import { RateLimiter } from "../../../../../node/data/transfer/rate-limiter.ts";
import { isSlow, paceFrom } from "../../../../../node/data/transfer/slow-link.ts";
import { slownessOf } from "../../../../../node/system/core-speed.ts";
import { SpareCores } from "../../../../../node/system/spare-cores.ts";
import type { SourceMessage } from "../../../../../protocol/messages.ts";
import type { Frame } from "../../../../../protocol/wire.ts";
import { takeBuffer } from "../../../../../storage/blocks/bulk-buffers.ts";
import { linuxCalls } from "../../../../../storage/files/linux.ts";

const MBIT = 125_000;
const clock = { nowMs: () => 0, wallMs: () => 0 };
/** A clock by which the link always needs long for a frame. */
const slowLink = { passedMs: 0, nowMs: () => (slowLink.passedMs += 100_000), wallMs: () => 0 };
const memory = (data: Uint8Array) => codec.encode({ type: "memory", offset: 5, data })[0]!;
const text = memory(Buffer.from("all work and no play ".repeat(5000)));

const paceOf = (bytesPerSecond: number | undefined) => ({
  pace: () => (bytesPerSecond === undefined ? undefined : { bytesPerSecond }),
});

function packerOf({
  bytesPerSecond,
  abilities = ["later", "zstd"],
  coreSlowness = 1,
}: {
  bytesPerSecond?: number;
  abilities?: string[];
  coreSlowness?: number;
} = {}) {
  const limiter = new RateLimiter(clock, bytesPerSecond === undefined ? [] : [{ bytesPerSecond }]);
  const cores = new SpareCores(clock, async () => undefined);
  const packer = new Packer({ clock: slowLink, cores, limiter, coreSlowness, codec });
  packer.peerHas(abilities);
  return packer;
}

async function received(frame: Frame, unpacking = new UnpackingStream()): Promise<SourceMessage | undefined> {
  return decode(codec.decodeSource(), new Uint8Array(Buffer.concat(frame)), unpacking);
}

it("a frame that shrinks is compressed for a slow link, and the peer gets the same message", async () => {
  const frame = await packerOf().pack(text, paceOf(20 * MBIT));
  expect(Buffer.concat(frame).length).toBeLessThan(2000);
  expect(await received(frame)).toEqual(await received(text));
});

it("a frame with a sparse sum gets a complete one before it joins a stream", async () => {
  const message = await received(text);
  const sparse = codec.encode(message!, { isSparse: true })[0]!;
  expect(sparse[0]).not.toEqual(text[0]);
  const [stream, unpacking] = [new PackingStream(), new UnpackingStream()];
  const packer = packerOf({ abilities: ["zstd", "zstd-stream"] });
  const outer = codec
    .decodeSource()
    .decode(Buffer.concat(await packer.pack(sparse, paceOf(20 * MBIT), { stream })));
  expect(outer?.type === "packed-next" && Buffer.concat(text).equals(await unpacking.unpack(outer))).toBe(
    true,
  );
  stream.close();
  unpacking.close();
});

it("a host with a slow processor compresses for a slow link only", async () => {
  const packer = packerOf({ coreSlowness: 50 });
  expect(await packer.pack(text, paceOf(100 * MBIT))).toBe(text);
  expect(await packer.pack(text, paceOf(2 * MBIT))).not.toBe(text);
  expect(isSlow({ bytesPerSecond: 100 * MBIT }, { bytesPerSecond: Number.POSITIVE_INFINITY }, 50)).toBe(
    false,
  );
  expect(isSlow({ bytesPerSecond: 100 * MBIT }, { bytesPerSecond: Number.POSITIVE_INFINITY }, 1)).toBe(true);
  expect([0.2, 0.8, 15].map(slownessOf)).toEqual([1, 1, 50]);
});

it("the frames of a channel are compressed as one stream, if the peer can unpack that", async () => {
  const frame = memory(Buffer.concat([Buffer.alloc(50_000), randomBytes(50_000)]));
  for (const [abilities, isShorter] of [
    [["zstd", "zstd-stream"], true],
    [["zstd"], false],
  ] as const) {
    const packer = packerOf({ abilities: [...abilities] });
    const [packing, unpacking] = [new PackingStream(), new UnpackingStream()];
    const lengths: number[] = [];
    for (let time = 0; time < 2; time++) {
      const packed = await packer.pack(frame, paceOf(20 * MBIT), { stream: packing });
      lengths.push(Buffer.concat(packed).length);
      expect(await received(packed, unpacking)).toEqual(await received(frame));
    }
    expect(lengths[1]! < 1000).toBe(isShorter);
    packing.close();
    unpacking.close();
  }
});

// With 1 Mbit/s, the strongest level is right however busy this machine is, so the stream does not begin anew.
it.each([
  { how: "over a slow link", abilities: ["zstd-long"], mbit: 1, isShorter: true },
  { how: "over a fast link", abilities: ["zstd-long"], mbit: 1000, isShorter: false },
  { how: "to a peer without the memory for it", abilities: [], mbit: 1, isShorter: false },
  { how: "from a host without it", abilities: ["zstd-long"], mbit: 1, freeBytes: 2 ** 29, isShorter: false },
])("a frame that repeats one of long ago gets short, $how: $isShorter", async (example) => {
  const packer = packerOf();
  packer.peerHas(["zstd", "zstd-stream", ...example.abilities], example.freeBytes ?? 2 ** 31);
  const [packing, unpacking] = [new PackingStream(), new UnpackingStream({ isLong: true })];
  const others = Array.from({ length: 24 }, () => memory(randomBytes(250_000)));
  const data = randomBytes(100_000);
  let last: Frame = [];
  let message: SourceMessage | undefined;
  for (const frame of [memory(data), ...others, memory(data)]) {
    last = await packer.pack(frame, paceOf(example.mbit * MBIT), { stream: packing });
    message = await received(last, unpacking);
  }
  expect(Buffer.concat(last).length < data.length / 10).toBe(example.isShorter);
  expect(message?.type === "memory" && data.equals(message.data)).toBe(true);
  packing.close();
  unpacking.close();
});

it("every host takes sparse sums", () => {
  expect(presentAbilities(0)).toContain("sparse-sums");
});

it("a host with little free memory lets its peers refer only to the latest frames", () => {
  expect(presentAbilities(2 ** 31)).toContain("zstd-long");
  expect(presentAbilities(2 ** 29)).not.toContain("zstd-long");
});

it("a link with a bandwidth limit counts as slow, and its frames are compressed", async () => {
  expect(await packerOf({ bytesPerSecond: 1 << 20 }).pack(text, paceOf(undefined))).not.toBe(text);
});

it.each([
  ["for a peer that cannot unpack it", packerOf({ abilities: ["later"] }), text, 20],
  ["on a fast link", packerOf(), text, 10_000],
  ["on a link that was not measured yet", packerOf(), text, undefined],
  ["if it does not shrink", packerOf(), memory(randomBytes(100_000)), 20],
  ["if it is small", packerOf(), memory(Buffer.alloc(1000)), 20],
])("a frame is not compressed %s", async (_when, packer, frame, mbit) => {
  expect(await packer.pack(frame, paceOf(mbit === undefined ? undefined : mbit * MBIT))).toBe(frame);
});

it("frames are no longer compressed after a session ends, because the next peer may be older", async () => {
  const packer = packerOf();
  packer.peerHas([]);
  expect(await packer.pack(text, paceOf(20 * MBIT))).toBe(text);
});

const UNLIMITED = { bytesPerSecond: Number.POSITIVE_INFINITY };
const fullLink = (mbit: number) => ({
  ...paceOf(mbit * MBIT),
  linkLimit: () => mbit * MBIT,
  hasPipeline: true,
});
const levelOf = (mbit: number, spareCores = 4) =>
  levelFor(fullLink(mbit), UNLIMITED, { spareCores, slowness: 1 });

it("frames are compressed more the slower the link is, and less if the host's cores are busy", () => {
  expect([20, 100, 200, 1000, 25_000].map((mbit) => levelOf(mbit))).toEqual([8, 5, 3, 1, undefined]);
  expect([20, 100, 1000].map((mbit) => levelOf(mbit, 0))).toEqual([8, 3, 1]);
});

it("a fast link gets compressed frames only while it is the limit, and then several at once", async () => {
  const idle = { ...fullLink(1000), linkLimit: () => undefined };
  expect(await packerOf().pack(text, idle)).toBe(text);
  expect(framesAhead(fullLink(1000), UNLIMITED)).toBeGreaterThan(3);
  expect(framesAhead(fullLink(20), UNLIMITED)).toBe(1);
  // A distant link was full only in TCP's slow start.
  expect(framesAhead({ ...fullLink(1000), linkLimit: () => 20 * MBIT }, UNLIMITED)).toBeGreaterThan(3);
  const packer = packerOf({ abilities: ["zstd", "zstd-stream"] });
  const stream = new PackingStream();
  const frames = await Promise.all([1, 2, 3].map(() => packer.pack(text, fullLink(1000), { stream })));
  // Each frame unpacks without those before it.
  for (const frame of frames.toReversed()) {
    expect(Buffer.concat(frame).length).toBeLessThan(2000);
    expect(await received(frame)).toEqual(await received(text));
  }
});

it("the buffer of a compressed frame is used again, and its blocks arrive aligned for direct I/O", async () => {
  const data = takeBuffer(1 << 20).fill("all work and no play ");
  const copy = Buffer.from(data);
  const message = await received(await packerOf().pack(memory(data), fullLink(1000)));
  expect(data.length).toBe(0);
  if (message?.type !== "memory") throw new Error("no memory");
  expect(copy.equals(message.data)).toBe(true);
  expect(linuxCalls()!.addressOf(message.data) % 4096n).toBe(0n);
});

it.each([
  { how: "waits for compression", mbit: 100, isAtLeast: true, after: "packed", isThin: false },
  { how: "waits, but is far too thin", mbit: 20, isAtLeast: true, after: "packed-next", isThin: true },
  { how: "is busy", mbit: 100, isAtLeast: false, after: "packed-next", isThin: true },
])("a link of $mbit Mbit/s that $how counts as thin: $isThin", async ({ mbit, isAtLeast, after, isThin }) => {
  let ms = 0;
  const ticking = { nowMs: () => ms, wallMs: () => 0 };
  const cores = new SpareCores(clock, async () => undefined);
  const packer = new Packer({
    clock: ticking,
    cores,
    limiter: new RateLimiter(clock, []),
    coreSlowness: 1,
    codec,
  });
  packer.peerHas(["zstd", "zstd-stream"]);
  const stream = new PackingStream();
  const link = { pace: () => ({ bytesPerSecond: mbit * MBIT, isAtLeast }), linkLimit: () => mbit * MBIT };
  const types: unknown[] = [];
  for (let frame = 0; frame < 8; frame++) {
    const packing = packer.pack(memory(Buffer.alloc(1 << 17)), link, { stream });
    ms += 50;
    types.push(codec.decodeSource().decode(Buffer.concat(await packing))?.type);
  }
  stream.close();
  expect(types).toEqual([...Array(6).fill("packed-next"), after, after]);
  expect(isSlow(packer.paceOf(link.pace()), UNLIMITED, 1)).toBe(isThin);
  expect(packer.paceOf(link.pace())?.bytesPerSecond).toBe(mbit * MBIT * (isAtLeast ? 4 : 1));
  ms += 3_000;
  expect(packer.paceOf(link.pace())).toEqual(link.pace());
});

it.each([
  { how: "an idle link", mbit: 1000, isIdle: true, limitMbit: undefined, last: "memory" },
  { how: "a busy link", mbit: 1000, isIdle: false, limitMbit: undefined, last: "packed" },
  { how: "a link with a limit", mbit: 1000, isIdle: true, limitMbit: 400, last: "packed" },
  { how: "a thin link", mbit: 100, isIdle: true, limitMbit: undefined, last: "packed" },
])("while all threads compress, $how gets $last", async ({ mbit, isIdle, limitMbit, last }) => {
  const packer = packerOf(limitMbit === undefined ? {} : { bytesPerSecond: limitMbit * MBIT });
  const link = { ...fullLink(mbit), isIdle: () => isIdle };
  const packing = Array.from({ length: PACKING_THREADS + 1 }, () =>
    packer.pack(memory(Buffer.alloc(1 << 17)), link),
  );
  const types = (await Promise.all(packing)).map(
    (frame) => codec.decodeSource().decode(Buffer.concat(frame))?.type,
  );
  expect(types).toEqual([...Array(PACKING_THREADS).fill("packed"), last]);
});

it("a frame that was compressed twice is refused", async () => {
  const inner = Buffer.concat(codec.encode({ type: "packed", sizeBytes: 1000, data: Buffer.alloc(900) })[0]!);
  const data = zstdCompressSync(inner);
  const twice = codec.encode({ type: "packed", sizeBytes: inner.length, data })[0]!;
  await expect(received(twice)).rejects.toThrow("compressed twice");
});

it("a connection's own measurement of the link counts more than that of another one", () => {
  const [low, high] = [{ bytesPerSecond: 20 * MBIT }, { bytesPerSecond: 100 * MBIT }];
  expect(paceFrom(low, high)).toBe(low);
  expect(paceFrom({ ...low, isAssumed: true }, high)).toBe(high);
  expect(paceFrom({ ...low, isAtLeast: true }, high)).toBe(high);
  expect(paceFrom({ ...high, isAtLeast: true }, low)).toMatchObject(high);
  expect(paceFrom({ ...low, isAtLeast: true }, { ...high, isAssumed: true })).toMatchObject(low);
  expect(paceFrom(undefined, high)).toBe(high);
  expect(paceFrom(high, undefined)).toBe(high);
});
