import { expect, it } from "vitest";
import { codec } from "../../../../../node/data/transfer/codec.ts";
import { Packer } from "../../../../../node/data/transfer/packing/packer.ts";
import { PackingStream } from "../../../../../node/data/transfer/packing/zstd-stream.ts";
import { RateLimiter } from "../../../../../node/data/transfer/rate-limiter.ts";
import { SpareCores } from "../../../../../node/system/spare-cores.ts";
import type { Frame } from "../../../../../protocol/wire.ts";

const MBIT = 125_000;
const FRAMES = 400;
const data = Buffer.alloc(256 << 10, "all work and no play ");
const frame = codec.encode({ type: "memory", offset: 0, data })[0]!;
/** How many bytes a core compresses per millisecond, by zstd's level. */
const BYTES_PER_MS: Record<number, number> = { 1: 390_000, 3: 250_000, 5: 110_000, 8: 60_000 };

type Way = {
  mbit: number;
  /** The speed that the kernel has measured before the first frame. */
  measuredMbit: number;
  /** Whether the kernel says that the link may be faster than that. */
  saysAtLeast: boolean;
  /** How many times shorter the data gets. */
  gain: number;
  /** How many times longer compression takes than on a free core. */
  slowness: number;
  readMs?: number;
  mayTry?: boolean;
  limitMbit?: number;
};

/** Sends frames over a link by a clock of its own, as a session does: the next one is made while the last one is sent. */
async function send({ mbit, measuredMbit, saysAtLeast, gain, slowness, readMs = 0, ...way }: Way) {
  const at = { ms: 0 };
  const clock = { nowMs: () => at.ms, wallMs: () => 0 };
  const cores = new SpareCores(clock, async () => (at.ms / 1000) * (slowness > 1 ? 0.5 : 2));
  const rules = way.limitMbit === undefined ? [] : [{ bytesPerSecond: way.limitMbit * MBIT }];
  const packer = new Packer({ clock, cores, limiter: new RateLimiter(clock, rules), coreSlowness: 1, codec });
  packer.mayTry = way.mayTry ?? true;
  packer.peerHas(["zstd", "zstd-stream"]);
  const stream = new PackingStream();
  stream.pack = async (_octets, { level }) => {
    const tookMs = (frameBytes / BYTES_PER_MS[level]!) * slowness;
    at.ms += tookMs;
    const packed = { type: "packed-next", isFirst: false, sizeBytes: 1, data: Buffer.alloc(1) } as const;
    return { packed, level, tookMs };
  };
  const frameBytes = frame.reduce((sum: number, part: Uint8Array) => sum + part.length, 0);
  const pace = { bytesPerSecond: measuredMbit * MBIT, isAtLeast: saysAtLeast };
  const link = { pace: () => ({ ...pace }) };
  let [freeAtMs, sentAsTheyAre] = [0, 0];
  for (let count = 0; count < FRAMES; count++) {
    at.ms += readMs;
    const packed: Frame = await packer.pack(frame, link, { stream, readMs });
    const bytes = packed === frame ? frameBytes : frameBytes / gain;
    const isIdle = at.ms > freeAtMs;
    at.ms = Math.max(at.ms, freeAtMs);
    freeAtMs = at.ms + bytes / (mbit * MBIT * 0.001);
    if (packed === frame) sentAsTheyAre += 1;
    // Like the kernel: TCP needs time to find out how fast a link is, and a burst says at least something.
    if (packed === frame || !isIdle)
      pace.bytesPerSecond = Math.min(mbit * MBIT, pace.bytesPerSecond * (packed === frame ? 1.5 : 1.05));
  }
  return { ms: Math.max(at.ms, freeAtMs), sentAsTheyAre };
}

it.each([
  { what: "text", gain: 7, readMs: 0 },
  { what: "text on a slow disk", gain: 7, readMs: 1 },
  { what: "an operating system", gain: 2.5, readMs: 0 },
])(
  "a fast link that seems slow while it waits for compressed data soon gets more: $what",
  async (example) => {
    const way = { ...example, mbit: 1000, slowness: 1 };
    const known = await send({ ...way, measuredMbit: 1000, saysAtLeast: false });
    const hidden = await send({ ...way, measuredMbit: 120, saysAtLeast: true });
    expect(hidden.ms).toBeLessThan(known.ms * 1.25);
    const never = await send({ ...way, measuredMbit: 120, saysAtLeast: false });
    expect(never.ms).toBeGreaterThan(known.ms * 1.5);
  },
);

it("a slow link gets hardly more bytes because the source looks whether it is faster", async () => {
  for (const mbit of [20, 100, 500])
    for (const gain of [3, 10, 100])
      for (const slowness of [1, 4]) {
        const way = { mbit, measuredMbit: mbit, gain, slowness };
        const known = await send({ ...way, saysAtLeast: false });
        const looking = await send({ ...way, saysAtLeast: true });
        expect(looking.ms, JSON.stringify(way)).toBeLessThan(known.ms * 1.1 + 200);
      }
});

it("no frame is sent as it is while a guest waits, below the operator's limit, or if it takes long", async () => {
  const way = { mbit: 100, measuredMbit: 100, saysAtLeast: true, gain: 100, slowness: 4 };
  expect((await send(way)).sentAsTheyAre).toBeGreaterThan(0);
  expect((await send({ ...way, mayTry: false })).sentAsTheyAre).toBe(0);
  expect((await send({ ...way, limitMbit: 50 })).sentAsTheyAre).toBe(0);
  expect((await send({ ...way, mbit: 5, measuredMbit: 5 })).sentAsTheyAre).toBe(0);
});
