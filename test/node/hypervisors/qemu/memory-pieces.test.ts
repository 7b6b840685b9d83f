import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { connect, createServer, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setImmediate, setTimeout } from "node:timers/promises";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { MemoryPieces } from "../../../../node/hypervisors/qemu/memory-pieces.ts";
import { QemuExtents } from "../../../../node/hypervisors/qemu/stream-extents.ts";
import { FrameReader } from "../../../../node/hypervisors/stream-frames.ts";
import { enlargeWriteBuffer } from "../../../../node/system/write-buffer.ts";
import { LONG_CHUNK_SIZE_MAX, MEMORY_CHUNK_SIZE_MAX } from "../../../../protocol/limits.ts";
import { lasting, recycle } from "../../../../storage/blocks/bulk-buffers.ts";
import { recordedQemuStream } from "../recorded-streams.ts";
import { qemuStreamOf } from "./made-stream.ts";

const STREAM = recordedQemuStream("10");
const PIECE_BYTES = 3000;

async function restOf(reader: AsyncIterable<Uint8Array>) {
  const frames: Uint8Array[] = [];
  for await (const frame of reader) frames.push(frame);
  return frames;
}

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
  async function lengthsOfPasses(secondPages = 1536): Promise<{ first: number[]; second: number[] }> {
    const page = Buffer.alloc(4096, 7);
    const passes = [10_240, secondPages].map((count) =>
      Array.from({ length: count }, (_, number) => ({ number, page })),
    );
    const stream = qemuStreamOf(passes.flat());
    // A long read then finds enough in the socket, however busy this process is.
    enlargeWriteBuffer(qemu, 8 << 20);
    qemu.end(stream);
    const frames = await restOf(pieces.frames());
    const all = Buffer.concat(frames);
    expect(dataIn(all).equals(stream)).toBe(true);
    expect(new QemuExtents().push(all).every(({ length }) => length === 4096)).toBe(true);
    const lengths = { first: [] as number[], second: [] as number[] };
    let offset = 0;
    for (const { length } of frames) {
      lengths[offset < 40.1 * 2 ** 20 ? "first" : "second"].push(length);
      offset += length;
    }
    return lengths;
  }

  it("a fast first pass has long frames, and a short later pass has short ones", async () => {
    const { first, second } = await lengthsOfPasses();
    expect(Math.max(...first)).toBeGreaterThan(MEMORY_CHUNK_SIZE_MAX);
    expect(Math.max(...first)).toBeLessThanOrEqual(LONG_CHUNK_SIZE_MAX);
    expect(Math.max(...second)).toBeLessThanOrEqual(MEMORY_CHUNK_SIZE_MAX);
  });

  const randomStream = (pages: number) =>
    qemuStreamOf(Array.from({ length: pages }, (_, number) => ({ number, page: randomBytes(4096) })));

  it("a silence holds no whole page back, and the bytes keep their order between long and short frames", async () => {
    const stream = randomStream(7000);
    const reader = pieces.frames();
    const frames: Uint8Array[] = [];
    let [written, read] = [0, 0];
    let next = reader.next();
    for (const [turn, bytes] of [9e6, 100, 5000, 3e6, 130_000, 1, 5e6, 4104, 7e6].entries()) {
      qemu.write(stream.subarray(written, (written += bytes)));
      for (; written - read >= 4096; next = reader.next()) {
        const frame: Uint8Array = (await next).value;
        expect(frame.buffer.byteLength).toBeLessThanOrEqual(Math.max(Buffer.poolSize, 5 * frame.length));
        frames.push(lasting(frame));
        read += frame.length - 5;
        recycle(frame);
      }
      // The silence is the input here: it outlasts the wait of a long read.
      if (turn % 2 === 0) await setTimeout(120);
    }
    qemu.end(stream.subarray(written));
    frames.push((await next).value, ...(await restOf(reader)));
    expect(dataIn(Buffer.concat(frames)).equals(stream)).toBe(true);
  });

  it("a stream that is destroyed during a long read ends, and QEMU notices", async () => {
    const stream = randomStream(8000);
    const closed = new Promise((resolve) => qemu.on("error", () => {}).once("close", resolve));
    qemu.write(stream);
    const reader = pieces.frames();
    const frames: Uint8Array[] = [];
    while ((frames.at(-1)?.length ?? 0) <= MEMORY_CHUNK_SIZE_MAX) frames.push((await reader.next()).value);
    const rest = restOf(reader);
    pieces.destroy();
    const data = dataIn(Buffer.concat([...frames, ...(await rest)]));
    expect(data.length).toBeLessThan(stream.length);
    expect(data.equals(stream.subarray(0, data.length))).toBe(true);
    await closed;
  });

  it("a long later pass has long frames too", async () => {
    const longest = Math.max(...(await lengthsOfPasses(8192)).second);
    expect(longest).toBeGreaterThan(MEMORY_CHUNK_SIZE_MAX);
    expect(longest).toBeLessThanOrEqual(LONG_CHUNK_SIZE_MAX);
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
