import { randomBytes } from "node:crypto";
import { zstdCompressSync, zstdDecompressSync } from "node:zlib";
import { expect, it } from "vitest";
import { decode } from "../../../../../node/data/migration/session.ts";
import { codec } from "../../../../../node/data/transfer/codec.ts";
import { compressionFor, slownessAfter } from "../../../../../node/data/transfer/packing/level.ts";
import { Packer, presentAbilities } from "../../../../../node/data/transfer/packing/packer.ts";
import { PackingStream, UnpackingStream } from "../../../../../node/data/transfer/packing/zstd-stream.ts";
import { RateLimiter } from "../../../../../node/data/transfer/rate-limiter.ts";
import { isSlow, paceFrom } from "../../../../../node/data/transfer/slow-link.ts";
import { slownessOf } from "../../../../../node/system/core-speed.ts";
import { SpareCores } from "../../../../../node/system/spare-cores.ts";
import type { SourceMessage } from "../../../../../protocol/messages.ts";
import type { Frame } from "../../../../../protocol/wire.ts";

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

it("a frame with a sparse sum gets a complete one before it is compressed", async () => {
  const message = await received(text);
  const sparse = codec.encode(message!, { isSparse: true })[0]!;
  expect(sparse[0]).not.toEqual(text[0]);
  const packed = Buffer.concat(await packerOf().pack(sparse, paceOf(20 * MBIT)));
  const outer = codec.decodeSource().decode(packed);
  const inner = outer?.type === "packed" ? zstdDecompressSync(outer.data) : undefined;
  expect(inner?.equals(Buffer.concat(text))).toBe(true);
});

it("a host with a slow processor compresses for a slow link only", async () => {
  const packer = packerOf({ coreSlowness: 50 });
  expect(await packer.pack(text, paceOf(100 * MBIT))).toBe(text);
  expect(await packer.pack(text, paceOf(20 * MBIT))).not.toBe(text);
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

it("a stream with a long window keeps its level while the threads are busy; another stream does not", async () => {
  for (const [abilities, isKept] of [
    [["zstd", "zstd-stream", "zstd-long"], true],
    [["zstd", "zstd-stream"], false],
  ] as const) {
    const packer = packerOf();
    packer.peerHas(abilities, 2 ** 31);
    const levels: number[] = [];
    const stream = new PackingStream();
    stream.pack = async (_octets, { level }) => {
      levels.push(level);
      const packed = { type: "packed-next", isFirst: true, sizeBytes: 1, data: Buffer.alloc(1) } as const;
      return { packed, level, tookMs: 60_000 };
    };
    for (let frame = 0; frame < 20; frame++) await packer.pack(text, paceOf(20 * MBIT), { stream });
    expect(levels.at(-1) === levels[0]).toBe(isKept);
  }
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

it("frames are compressed more the slower the link is", () => {
  const levels = [20, 100, 1000, 5000].map((mbit) => levelOf({ mbit }) ?? 0);
  expect(levels).toEqual(levels.toSorted((a, b) => b - a));
  expect(new Set(levels).size).toBe(4);
  expect(levels.at(-1)).toBe(0);
});

it("frames are compressed less if the host's cores are busy", () => {
  expect(levelOf({ mbit: 400, spareCores: 0 })).toBeUndefined();
  expect(levelOf({ mbit: 100, spareCores: 0 })).toBeLessThan(levelOf({ mbit: 100 })!);
  // If the compressing thread gets only a tenth of a core, it must use a lower level. Otherwise the link would have
  // to wait for it.
  expect(levelOf({ mbit: 20, slowness: 10 })).toBeLessThan(levelOf({ mbit: 20 })!);
  expect(levelOf({ mbit: 1000, slowness: 10 })).toBeUndefined();
});

it("on a fast link, as many frames are compressed as the link need not wait for, and the cores can do", async () => {
  const share = (spareCores: number, slowness = 1): number =>
    compressionFor({ linkBytesPerSecond: 1000 * MBIT, spareCores, slowness })?.share ?? 0;
  expect(share(4)).toBe(1);
  // The second value is for a thread that gets a third of a core, so that compression takes three times as long.
  for (const some of [share(1), share(4, 3)]) {
    expect(some).toBeGreaterThan(0.5);
    expect(some).toBeLessThan(0.9);
  }
  expect(share(0.2)).toBe(0);
});

it("the frames that are not compressed for a fast link are spread over the others", async () => {
  const at = { ms: 0, idleSeconds: 0 };
  const cores = new SpareCores({ nowMs: () => at.ms, wallMs: () => 0 }, async () => at.idleSeconds);
  await cores.look();
  Object.assign(at, { ms: 2000, idleSeconds: 2 });
  await cores.look();
  const packer = new Packer({
    clock: slowLink,
    cores,
    limiter: new RateLimiter(clock, []),
    coreSlowness: 1,
    codec,
  });
  packer.peerHas(["zstd"]);
  const { share } = compressionFor({ linkBytesPerSecond: 1000 * MBIT, spareCores: 1, slowness: 1 })!;
  const arePacked: boolean[] = [];
  const pack = async (): Promise<void> =>
    void arePacked.push((await packer.pack(text, paceOf(1000 * MBIT))) !== text);
  for (let frame = 0; frame < 4; frame++) await pack();
  expect(arePacked.filter(Boolean).length).toBe(Math.floor(4 * share));
  expect(arePacked.slice(0, 2)).toContain(false);
});

it("a host that was too busy to compress tries again", async () => {
  const packer = packerOf({ abilities: ["zstd", "zstd-stream"] });
  const stream = new PackingStream();
  stream.pack = async (_octets, { level }) => {
    const packed = { type: "packed-next", isFirst: true, sizeBytes: 1, data: Buffer.alloc(1) } as const;
    return { packed, level, tookMs: 60_000 };
  };
  const arePacked: boolean[] = [];
  for (let frame = 0; frame < 200; frame++)
    arePacked.push((await packer.pack(text, paceOf(1000 * MBIT), { stream })) !== text);
  const last = arePacked.indexOf(false);
  expect(last).toBeGreaterThan(0);
  expect(arePacked.indexOf(true, last)).toBeGreaterThan(last);
});

it("frames are still compressed for a slow link if they wait long for a thread", () => {
  let slowness = 1;
  for (let frame = 0; frame < 50; frame++) slowness = slownessAfter(slowness, { tookMs: 500, neededMs: 3 });
  expect(levelOf({ mbit: 20, spareCores: 0, slowness })).toBeGreaterThan(1);
  expect(levelOf({ mbit: 100, spareCores: 0, slowness })).toBeDefined();
});

function levelOf({
  mbit,
  spareCores = 4,
  slowness = 1,
}: {
  mbit: number;
  spareCores?: number;
  slowness?: number;
}) {
  return compressionFor({ linkBytesPerSecond: mbit * MBIT, spareCores, slowness })?.level;
}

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
