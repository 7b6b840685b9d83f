import { describe, expect, it } from "vitest";
import { QemuExtents } from "../../../node/hypervisors/qemu/stream-extents.ts";
import {
  FRAME_BYTES_MAX,
  FrameReader,
  frameHead,
  PageFrames,
} from "../../../node/hypervisors/stream-frames.ts";
import { XenExtents } from "../../../node/hypervisors/xen/stream-extents.ts";
import { XlStreamReader } from "../../../node/hypervisors/xen/xl-stream.ts";
import * as fc from "../../properties.ts";
import { recordedQemuStream } from "./recorded-streams.ts";
import { xlStream } from "./xen/xl-streams.ts";

/**
 * Lets the reader decode these pieces, and returns what it finds in them. Adjacent pieces of data are joined into
 * one.
 */
function read(pieces: readonly Uint8Array[]): string[] {
  const reader = new FrameReader();
  const parts: string[] = [];
  for (const piece of pieces) {
    for (const part of reader.push(piece)) {
      if (part.type !== "data") parts.push(part.type);
      else if (parts.at(-1)?.startsWith("data:")) parts.push(`${parts.pop()}${Buffer.from(part.data)}`);
      else parts.push(`data:${Buffer.from(part.data)}`);
    }
  }
  return parts;
}

/** Cuts the stream into pieces of these sizes, again and again. */
function cut(stream: Buffer, sizes: readonly number[]): Buffer[] {
  const pieces: Buffer[] = [];
  for (let from = 0; from < stream.length; from += pieces.at(-1)!.length)
    pieces.push(stream.subarray(from, from + sizes[pieces.length % sizes.length]!));
  return pieces;
}

/** Puts a stream into frames. Returns one buffer for each piece of the stream, which may be empty. */
function framesOf(
  pieces: readonly Buffer[],
  reader: { push(piece: Buffer): unknown; readonly begunPageBytes: number },
): Buffer[] {
  const frames = new PageFrames();
  return pieces.map((piece) => {
    reader.push(piece);
    return frames.take(piece, reader.begunPageBytes) ?? Buffer.alloc(0);
  });
}

describe("when a hypervisor's stream is put into frames", () => {
  const ofXl = xlStream({ passes: [[[3, 4, 5, 6, 7], [100]], [[5]]] });
  const ofQemu = recordedQemuStream("10");
  const size = fc.oneof(fc.integer({ min: 1, max: 20 }), fc.integer({ min: 1, max: 9000 }));
  const sizes = fc.array(size, { minLength: 1 });

  it.each([
    {
      name: "xl",
      stream: ofXl,
      pages: 5,
      reader: () => new XlStreamReader(),
      finder: () => new XenExtents(),
    },
    {
      name: "QEMU",
      stream: ofQemu,
      pages: 12,
      reader: () => new QemuExtents({ isFramed: false }),
      finder: () => new QemuExtents(),
    },
  ])(
    "no frame cuts a page of $name in two, and less than a page is held back, whatever pieces come",
    async ({ stream, pages, reader, finder }) => {
      await fc.assert(
        fc.property(sizes, (sizes) => {
          const pieces = cut(stream, sizes);
          const frames = framesOf(pieces, reader());
          expect(read(frames)).toEqual([`data:${stream}`]);
          let [heldBytes, heldBytesMax] = [0, 0];
          for (const [at, piece] of pieces.entries()) {
            heldBytes += piece.length - Math.max(0, frames[at]!.length - frameHead("data").length);
            heldBytesMax = Math.max(heldBytesMax, heldBytes);
          }
          expect(heldBytesMax).toBeLessThan(4096);
          const found = finder();
          const lengths = frames.flatMap((frame) => found.push(frame)).map(({ length }) => length);
          expect(lengths).toEqual(Array(pages).fill(4096));
        }),
      );
    },
  );

  it("a record of xl with a wrong number of pages passes unchanged: xl at the destination refuses it", async () => {
    const count = ofXl.indexOf(Buffer.from([5, 0, 0, 0, 0, 0, 0, 0, 3]));
    await fc.assert(
      fc.property(sizes, fc.constantFrom(1, 6), (sizes, wrong) => {
        const damaged = Buffer.from(ofXl);
        damaged.writeUInt32LE(wrong, count);
        expect(read(framesOf(cut(damaged, sizes), new XlStreamReader()))).toEqual([`data:${damaged}`]);
      }),
    );
  });
});

describe("in the stream of a QEMU domain", () => {
  const stream = Buffer.concat([
    frameHead("data", 5),
    Buffer.from("first"),
    frameHead("again"),
    frameHead("data", 6),
    Buffer.from("second"),
    frameHead("whole"),
  ]);

  it("the frames of a QEMU domain's stream have exactly the documented octets", () => {
    expect([...frameHead("data", 0x01020304)]).toEqual([1, 1, 2, 3, 4]);
    expect([...frameHead("whole")]).toEqual([2, 0, 0, 0, 0]);
    expect([...frameHead("again")]).toEqual([3, 0, 0, 0, 0]);
  });

  it("the frames of a QEMU domain's stream are read correctly however the stream is cut into pieces", async () => {
    await fc.assert(
      fc.property(fc.array(fc.integer({ min: 1, max: 20 }), { minLength: 1 }), (sizes) => {
        expect(read(cut(stream, sizes))).toEqual(["data:first", "again", "data:second", "whole"]);
      }),
    );
  });

  it.each([
    ["a frame of an unknown type", Buffer.from([9, 0, 0, 0, 0])],
    ["a frame with too much data", frameHead("data", FRAME_BYTES_MAX + 1)],
    ["an end frame that has data", Buffer.from([2, 0, 0, 0, 1])],
  ])("%s in a QEMU domain's stream is refused", (_, bytes) => {
    expect(() => read([bytes])).toThrow(expect.objectContaining({ code: "HYPERVISOR_BAD_STREAM" }));
  });

  it("any octets in a QEMU domain's stream are read as frames, or refused as a bad stream", async () => {
    await fc.assert(
      fc.property(fc.uint8Array({ maxLength: 64 }), (bytes) => {
        try {
          read([bytes]);
        } catch (error) {
          expect(error).toMatchObject({ code: "HYPERVISOR_BAD_STREAM" });
        }
      }),
    );
  });
});
