import { describe, expect, it } from "vitest";
import { HypervisorError } from "../../../node/hypervisors/errors.ts";
import { DIRTY_LOG, PAGE_BYTES } from "../../../node/test-guest/layout.ts";
import {
  isLogPage,
  MemoryDecoder,
  MemoryEncoder,
  RECORD_TYPE,
  STREAM_HEADER_BYTES,
} from "../../../node/test-guest/memory-stream.ts";
import * as fc from "../../properties.ts";

const PAGES = 1024;
const MEMORY_BYTES = PAGES * PAGE_BYTES;
const CHUNK_BYTES = 64 * 1024;

/** Encodes all pages of the memory once, followed by the mark for the end. */
function passOf(memory: Buffer, encoder: MemoryEncoder): Buffer {
  const parts: Buffer[] = [];
  for (let page = 0; page < PAGES; page++) {
    if (isLogPage(page, PAGES)) continue;
    if (encoder.isFull) parts.push(encoder.take());
    encoder.page(page);
  }
  encoder.round(1);
  encoder.end();
  parts.push(encoder.take());
  expect(memory.length).toBe(MEMORY_BYTES);
  return Buffer.concat(parts);
}

function filled(): Buffer {
  const memory = Buffer.alloc(MEMORY_BYTES);
  for (const page of [0, 1, 2, 3, 40, 41, 700, PAGES - 1])
    memory.fill(page + 1, page * PAGE_BYTES, (page + 1) * PAGE_BYTES);
  return memory;
}

describe("when the test guest's memory is sent", () => {
  it("a test guest's memory arrives unchanged over several passes, in pieces of any size", async () => {
    const change = fc.record({
      page: fc.integer({ min: 0, max: PAGES - 1 }).filter((page) => !isLogPage(page, PAGES)),
      offset: fc.integer({ min: 0, max: PAGE_BYTES - 1 }),
      length: fc.integer({ min: 1, max: 3 * PAGE_BYTES }),
      value: fc.constantFrom(0, 1, 0xff),
    });
    const passes = fc.array(fc.array(change, { maxLength: 30 }), { minLength: 1, maxLength: 4 });
    await fc.assert(
      fc.property(passes, fc.integer({ min: 1, max: 70_000 }), (changesOfPasses, pieceBytes) => {
        const memory = Buffer.alloc(MEMORY_BYTES);
        const received = Buffer.alloc(MEMORY_BYTES);
        const encoder = new MemoryEncoder(memory, { chunkBytes: CHUNK_BYTES });
        const decoder = new MemoryDecoder(received);
        for (const changes of changesOfPasses) {
          for (const { page, offset, length, value } of changes) {
            const start = page * PAGE_BYTES + offset;
            memory.fill(value, start, Math.min(start + length, MEMORY_BYTES));
          }
          // Clear the log of changed pages, because it is not sent, and the received memory would differ.
          memory.fill(0, DIRTY_LOG, DIRTY_LOG + PAGE_BYTES);
          const bytes = passOf(memory, encoder);
          for (let at = 0; at < bytes.length; at += pieceBytes)
            decoder.push(bytes.subarray(at, at + pieceBytes));
          expect(decoder.isWhole).toBe(true);
          expect(decoder.totalBytes).toBe(encoder.totalBytes);
          expect(received.equals(memory)).toBe(true);
        }
      }),
      { numRuns: 30 },
    );
  });

  it("only the changed sectors of a memory page are sent, and almost nothing of an unchanged memory", () => {
    const memory = filled();
    const encoder = new MemoryEncoder(memory, { chunkBytes: CHUNK_BYTES });
    passOf(memory, encoder);
    const unchanged = passOf(memory, encoder).length;
    memory[40 * PAGE_BYTES + 600]! ^= 1;
    const changed = passOf(memory, encoder).length;
    expect(unchanged).toBeLessThan(100);
    expect(changed - unchanged).toBe(12 + 512);
  });

  it("memory pages that became zero are sent in one short record", () => {
    const memory = Buffer.alloc(MEMORY_BYTES, 7);
    memory.fill(0, DIRTY_LOG, DIRTY_LOG + PAGE_BYTES);
    const encoder = new MemoryEncoder(memory, { chunkBytes: CHUNK_BYTES });
    passOf(memory, encoder);
    memory.fill(0);
    expect(passOf(memory, encoder).length).toBeLessThan(200);
  });

  it("a test guest's memory is complete only at its end mark", () => {
    const memory = filled();
    const bytes = passOf(memory, new MemoryEncoder(memory, { chunkBytes: CHUNK_BYTES }));
    for (let length = 0; length <= bytes.length; length += 509) {
      const decoder = new MemoryDecoder(Buffer.alloc(MEMORY_BYTES));
      decoder.push(bytes.subarray(0, Math.min(length, bytes.length - 1)));
      expect(decoder.isWhole).toBe(false);
    }
  });

  it("a changed byte in the memory stream is refused, unless the memory is correct all the same", async () => {
    const memory = filled();
    const bytes = passOf(memory, new MemoryEncoder(memory, { chunkBytes: CHUNK_BYTES }));
    await fc.assert(
      fc.property(
        fc.integer({ min: 0, max: bytes.length - 1 }),
        fc.integer({ min: 1, max: 255 }),
        (at, flip) => {
          const damaged = Buffer.from(bytes);
          damaged[at]! ^= flip;
          const received = Buffer.alloc(MEMORY_BYTES);
          const decoder = new MemoryDecoder(received);
          try {
            decoder.push(damaged);
          } catch (error) {
            expect(error).toBeInstanceOf(HypervisorError);
            return;
          }
          // The decoder may accept a stream with a changed byte if the byte does not matter, for example in the
          // number of a round. But then the received memory must be correct.
          if (decoder.isWhole) expect(received.equals(memory)).toBe(true);
        },
      ),
      { numRuns: 300 },
    );
  });

  it("random bytes in the memory stream are refused, or are at least no complete memory", async () => {
    const header = passOf(filled(), new MemoryEncoder(filled(), { chunkBytes: CHUNK_BYTES }));
    await fc.assert(
      fc.property(fc.uint8Array({ minLength: 64, maxLength: 4096 }), fc.boolean(), (noise, withHeader) => {
        const decoder = new MemoryDecoder(Buffer.alloc(MEMORY_BYTES));
        try {
          if (withHeader) decoder.push(header.subarray(0, STREAM_HEADER_BYTES));
          decoder.push(Buffer.from(noise));
        } catch (error) {
          expect(error).toMatchObject({ code: "HYPERVISOR_BAD_STREAM" });
          return;
        }
        expect(decoder.isWhole).toBe(false);
      }),
    );
  });

  it.each([
    [
      "a received page lies outside the guest's memory",
      { type: RECORD_TYPE.zero, count: 2, page: PAGES - 1, length: 0 },
    ],
    [
      "a received page lies in the guest's dirty log",
      { type: RECORD_TYPE.zero, count: 1, page: DIRTY_LOG / PAGE_BYTES, length: 0 },
    ],
    ["has too many pages", { type: RECORD_TYPE.data, count: 17, page: 0, length: 17 * PAGE_BYTES }],
    ["has a wrong length", { type: RECORD_TYPE.data, count: 1, page: 0, length: 2 ** 31 }],
    ["a record of an unknown type", { type: 9, count: 1, page: 0, length: 0 }],
  ])("a memory stream is refused with the reason: %s", (reason, { type, count, page, length }) => {
    const memory = filled();
    const start = passOf(memory, new MemoryEncoder(memory, { chunkBytes: CHUNK_BYTES }));
    const record = Buffer.alloc(12);
    record[0] = type;
    record.writeUInt16BE(count, 2);
    record.writeUInt32BE(page, 4);
    record.writeUInt32BE(length, 8);
    const decoder = new MemoryDecoder(Buffer.alloc(MEMORY_BYTES));
    decoder.push(start.subarray(0, STREAM_HEADER_BYTES));
    expect(() => decoder.push(record)).toThrow(reason);
  });

  it("a memory stream of a test guest with another memory size is refused", () => {
    const memory = filled();
    const bytes = passOf(memory, new MemoryEncoder(memory, { chunkBytes: CHUNK_BYTES }));
    const decoder = new MemoryDecoder(Buffer.alloc(MEMORY_BYTES + PAGE_BYTES));
    expect(() => decoder.push(bytes)).toThrow("another size");
  });
});
