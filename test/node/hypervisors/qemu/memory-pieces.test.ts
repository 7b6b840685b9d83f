import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { connect, createServer, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setImmediate } from "node:timers/promises";
import { afterEach, beforeEach, describe, expect, it, onTestFinished, vi } from "vitest";
import { freeFrame, lasting } from "../../../../node/hypervisors/frame-buffers.ts";
import { MemoryPieces } from "../../../../node/hypervisors/qemu/memory-pieces.ts";
import { QemuExtents } from "../../../../node/hypervisors/qemu/stream-extents.ts";
import { FrameReader } from "../../../../node/hypervisors/stream-frames.ts";
import { LONG_CHUNK_SIZE_MAX, MEMORY_CHUNK_SIZE_MAX } from "../../../../protocol/limits.ts";
import { recordedQemuStream } from "../recorded-streams.ts";
import { qemuStreamOf } from "./made-stream.ts";

const STREAM = recordedQemuStream("10");
const PIECE_BYTES = 3000;

describe("QEMU's memory stream in frames", () => {
  let nowMs: () => number;
  let folder: string;
  let qemu: Socket;
  let pieces: MemoryPieces;

  beforeEach(async () => {
    folder = mkdtempSync(join(tmpdir(), "sojourn-pieces-"));
    const server = createServer({ pauseOnConnect: true }).listen(join(folder, "socket"));
    qemu = connect(join(folder, "socket"));
    nowMs = () => 0;
    pieces = new MemoryPieces((await once(server, "connection"))[0], () => nowMs());
    server.close();
  });

  afterEach(() => {
    qemu.destroy();
    pieces.destroy();
    rmSync(folder, { recursive: true });
  });

  async function framesOf(stream: Buffer): Promise<Buffer> {
    const frames: Uint8Array[] = [];
    const reading = (async () => {
      for await (const frame of pieces.frames()) frames.push(frame);
    })();
    for (let from = 0; from < stream.length; from += PIECE_BYTES) {
      qemu.write(stream.subarray(from, from + PIECE_BYTES));
      await setImmediate();
    }
    qemu.end();
    await reading;
    return Buffer.concat(frames);
  }

  function dataIn(frames: Buffer): Buffer {
    const parts = [...new FrameReader().push(frames)];
    return Buffer.concat(parts.map((part) => (part.type === "data" ? part.data : Buffer.alloc(0))));
  }

  it("no frame cuts a page in two, even if QEMU writes less than a page at a time", async () => {
    const frames = await framesOf(STREAM);
    expect(dataIn(frames).equals(STREAM)).toBe(true);
    expect(new QemuExtents().push(frames).map(({ length }) => length)).toEqual(Array(12).fill(4096));
  });

  /** Gives 40 MiB of a first pass, and a second one, to `pieces`. Returns the frames' lengths by pass. */
  async function lengthsOfPasses(secondPages = 1024): Promise<{ first: number[]; second: number[] }> {
    const page = Buffer.alloc(4096, 7);
    const passes = [10_240, secondPages].map((count) =>
      Array.from({ length: count }, (_, number) => ({ number, page })),
    );
    const stream = qemuStreamOf(passes.flat());
    // Without a turn of the event loop in between, no timer can end a frame early.
    for (let from = 0; from < stream.length; from += 130_000) {
      const read = stream.subarray(from, from + 130_000);
      pieces.received(read, read.length);
    }
    qemu.end();
    const frames: Uint8Array[] = [];
    for await (const frame of pieces.frames()) frames.push(frame);
    const all = Buffer.concat(frames);
    expect(dataIn(all).equals(stream)).toBe(true);
    expect(new QemuExtents().push(all).every(({ length }) => length === 4096)).toBe(true);
    const lengths = { first: [] as number[], second: [] as number[] };
    let offset = 0;
    for (const { length } of frames) {
      lengths[offset < 41 << 20 ? "first" : "second"].push(length);
      offset += length;
    }
    return lengths;
  }

  it("a fast first pass has long frames, and a short later pass has short ones", async () => {
    const { first, second } = await lengthsOfPasses();
    expect(Math.max(...first)).toBeGreaterThan(3 * MEMORY_CHUNK_SIZE_MAX);
    expect(Math.max(...first)).toBeLessThanOrEqual(LONG_CHUNK_SIZE_MAX);
    expect(Math.max(...second)).toBeLessThanOrEqual(MEMORY_CHUNK_SIZE_MAX);
  });

  it("reads that go straight into a frame keep their bytes, also after a short read or a silence", async () => {
    const stream = qemuStreamOf(
      Array.from({ length: 9000 }, (_, number) => ({ number, page: randomBytes(4096) })),
    );
    const reader = pieces.frames();
    const frames: Uint8Array[] = [];
    let straightBytes = 0;
    const abandonedBytes: number[] = [];
    for (let from = 0, count = 1; from < stream.length; count++) {
      const room = pieces.room();
      // The timer ends the frame, although the next read has its place in it already.
      const endsEarly = count % 23 === 0 && (room?.byteOffset ?? 0) > 8192;
      if (endsEarly)
        while ((pieces.room()?.byteOffset ?? 0) > 8192) {
          const frame: Uint8Array = (await reader.next()).value;
          frames.push(lasting(frame));
          freeFrame(frame);
        }
      expect(room?.length).not.toBe(0);
      const target = room ?? Buffer.alloc(130_000);
      const length = stream.copy(target, 0, from, from + (count % 31 === 0 ? 100 : 130_000));
      pieces.received(target, length);
      if (endsEarly) abandonedBytes.push(target.length);
      from += length;
      if (room !== undefined) straightBytes += length;
    }
    qemu.end();
    for await (const frame of reader) frames.push(frame);
    expect(dataIn(Buffer.concat(frames)).equals(stream)).toBe(true);
    expect(straightBytes).toBeGreaterThan(8 << 20);
    // The buffer of such a frame is freed after that read.
    expect(new Set(abandonedBytes)).toEqual(new Set([0]));
  });

  it("a frame ends at a silence, but not if the next read has only waited for this process", async () => {
    vi.useFakeTimers({ toFake: ["setTimeout"] });
    onTestFinished(() => void vi.useRealTimers());
    const page = Buffer.alloc(4096, 7);
    const stream = qemuStreamOf(Array.from({ length: 3000 }, (_, number) => ({ number, page })));
    const frames: Uint8Array[] = [];
    void (async () => {
      for await (const frame of pieces.frames()) frames.push(frame);
    })();
    let from = 0;
    const read = () => pieces.received(stream.subarray(from, (from += 50_000)), 50_000);
    while (pieces.room() === undefined) read();
    await setImmediate();
    const before = frames.length;
    vi.runOnlyPendingTimers();
    read();
    await setImmediate();
    expect(frames.length).toBe(before);
    vi.runOnlyPendingTimers();
    await setImmediate();
    expect(frames.length).toBe(before + 1);
  });

  it("a long later pass has long frames too", async () => {
    expect(Math.max(...(await lengthsOfPasses(4096)).second)).toBeGreaterThan(3 * MEMORY_CHUNK_SIZE_MAX);
  });

  it("a slow stream has short frames", async () => {
    let ms = 0;
    nowMs = () => (ms += 10);
    expect(Math.max(...(await lengthsOfPasses()).first)).toBeLessThanOrEqual(MEMORY_CHUNK_SIZE_MAX);
  });

  it("every byte of a stream that ends within a page is in a frame", async () => {
    const cut = STREAM.subarray(0, STREAM.length / 2);
    expect(dataIn(await framesOf(cut)).equals(cut)).toBe(true);
  });
});
