import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { connect, createServer, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setImmediate } from "node:timers/promises";
import { afterEach, beforeEach, describe, expect, it } from "vitest";
import { MemoryPieces } from "../../../../node/hypervisors/qemu/memory-pieces.ts";
import { QemuExtents } from "../../../../node/hypervisors/qemu/stream-extents.ts";
import { FrameReader } from "../../../../node/hypervisors/stream-frames.ts";
import { recordedQemuStream } from "../recorded-streams.ts";

const STREAM = recordedQemuStream("10");
const PIECE_BYTES = 3000;

describe("when QEMU writes its memory stream in pieces that are smaller than a page", () => {
  let folder: string;
  let qemu: Socket;
  let pieces: MemoryPieces;

  beforeEach(async () => {
    folder = mkdtempSync(join(tmpdir(), "sojourn-pieces-"));
    const server = createServer({ pauseOnConnect: true }).listen(join(folder, "socket"));
    qemu = connect(join(folder, "socket"));
    pieces = new MemoryPieces((await once(server, "connection"))[0]);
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

  it("no frame cuts a page in two", async () => {
    const frames = await framesOf(STREAM);
    expect(dataIn(frames).equals(STREAM)).toBe(true);
    expect(new QemuExtents().push(frames).map(({ length }) => length)).toEqual(Array(12).fill(4096));
  });

  it("every byte of a stream that ends within a page is in a frame", async () => {
    const cut = STREAM.subarray(0, STREAM.length / 2);
    expect(dataIn(await framesOf(cut)).equals(cut)).toBe(true);
  });
});
