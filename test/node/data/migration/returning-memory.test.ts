/**
 * Tests the memory of a domain that comes back over a slow link: which pages are left out of the stream, and that the
 * hypervisor gets every byte of it all the same.
 */

import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { open } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, describe, expect, it } from "vitest";
import { MemoryFile } from "../../../../node/data/domains/copies/kept-memory.ts";
import { KeptPages } from "../../../../node/data/migration/destination/kept-pages.ts";
import { KnownPages, MemoryPages } from "../../../../node/data/migration/source/memory-pages.ts";
import { MemoryRelay } from "../../../../node/data/migration/source/memory-relay.ts";
import { codec } from "../../../../node/data/transfer/codec.ts";
import { hasProvedFast } from "../../../../node/data/transfer/slow-link.ts";
import { freeFrame, longFrameBuffer } from "../../../../node/hypervisors/frame-buffers.ts";
import { frameHead } from "../../../../node/hypervisors/stream-frames.ts";
import { XenExtents } from "../../../../node/hypervisors/xen/stream-extents.ts";
import { PAGE_BYTES, SECTOR_BYTES } from "../../../../node/test-guest/layout.ts";
import { MemoryEncoder } from "../../../../node/test-guest/memory-stream.ts";
import { WasmExtents } from "../../../../node/test-guest/stream-extents.ts";
import type { Message } from "../../../../protocol/messages.ts";
import { digestOf } from "../../../../storage/blocks/digests.ts";
import { SEED, seeded } from "../../../seeded.ts";
import { dataFrame } from "../../hypervisors/data-frame.ts";
import { xlStream } from "../../hypervisors/xen/xl-streams.ts";
import { MemoryHub } from "../../transport/memory-network.ts";
import { limiter, link, outgoing, send } from "./memory-way.ts";

console.info(`returning-memory.test: SEED=${SEED}`);
const PAGES = 1024;
const folder = mkdtempSync(join(tmpdir(), "sojourn-kept-"));
afterAll(() => rmSync(folder, { recursive: true }));

/** Fills whole pages of a guest's memory with random bytes. */
function scribble(memory: Buffer, pages: readonly number[], random: () => number): void {
  for (const page of pages) {
    for (let at = 0; at < PAGE_BYTES; at += 4)
      memory.writeUInt32LE(random() * 2 ** 32, page * PAGE_BYTES + at);
  }
}

/** Encodes all pages of the memory, from page 600 on. The pages before that have the log of changed pages. */
function streamOf(memory: Buffer): Buffer {
  const encoder = new MemoryEncoder(memory, { chunkBytes: 256 << 10 });
  const parts: Buffer[] = [];
  for (let page = 600; page < PAGES; page++) {
    if (encoder.isFull) parts.push(encoder.take());
    encoder.page(page);
  }
  encoder.end();
  return Buffer.concat([...parts, encoder.take()]);
}

function cut(stream: Buffer, random: () => number, bytesMax = 70_000): Buffer[] {
  const pieces: Buffer[] = [];
  for (let from = 0; from < stream.length; from += pieces.at(-1)!.length) {
    pieces.push(stream.subarray(from, from + 1 + Math.floor(random() * bytesMax)));
  }
  return pieces;
}

describe("a returning domain", () => {
  it("has its memory found in the stream, whatever pieces the stream comes in", () => {
    const random = seeded(SEED);
    for (let run = 0; run < 20; run++) {
      const memory = Buffer.alloc(PAGES * PAGE_BYTES);
      const pages = Array.from({ length: 40 }, () => 600 + Math.floor(random() * (PAGES - 600)));
      scribble(memory, pages, random);
      memory.fill(1, 700 * PAGE_BYTES + 600, 700 * PAGE_BYTES + 700);
      const stream = streamOf(memory);
      const finder = new WasmExtents();
      const found = Buffer.alloc(memory.length);
      for (const piece of cut(stream, random, 10_000)) {
        for (const { offset, length, address } of finder.push(piece)) {
          stream.copy(found, address, offset, offset + length);
          // A page that is cut in two can be left out all the same, so it has to be found as one.
          expect(length % SECTOR_BYTES).toBe(0);
        }
      }
      expect(found.equals(memory)).toBe(true);
    }
  });

  it("has every page known that the destination has kept, however many are in one place", async () => {
    const file = join(folder, "uneven");
    // How many pages of each MiB are not empty. One message has room for 4096 digests.
    const counts = [...Array(15).fill(256), 120, 256, 256];
    const memory = Buffer.alloc(counts.length << 20);
    const pages = counts.flatMap((count, mib) =>
      Array.from({ length: count }, (_, page) => mib * 256 + page),
    );
    for (const page of pages) memory.writeUInt32LE(page + 1, page * PAGE_BYTES);
    writeFileSync(file, memory);
    const known = new KnownPages();
    const sizes: number[] = [];
    const kept = new KeptPages(async () => file);
    const send = (message: Message): void => {
      // Encoding refuses a message with too many digests.
      codec.encode(message);
      if (message.type !== "known-pages") return;
      sizes.push(message.digests.length);
      known.add(message.digests);
    };
    kept.tell({ send, drained: async () => undefined });
    await kept.told;
    await kept.close();
    const isKnown = (page: number): boolean =>
      known.digestOf(memory.subarray(page * PAGE_BYTES, (page + 1) * PAGE_BYTES)) !== undefined;
    expect(sizes.length).toBeGreaterThan(1);
    expect(pages.filter((page) => !isKnown(page))).toEqual([]);
  });

  it("has no page left out because of an earlier answer when the destination is asked again", () => {
    const page = Buffer.alloc(PAGE_BYTES, 1);
    const known = new KnownPages();
    known.add(digestOf(page));
    expect(known.digestOf(page)).toBeDefined();
    known.forget();
    expect(known.digestOf(page)).toBeUndefined();
  });

  it("has its memory kept from frames that are freed, until the link proves fast", async () => {
    const memory = Buffer.alloc(PAGES * PAGE_BYTES);
    scribble(memory, [600, 610, 620, 630], seeded(SEED));
    const stream = streamOf(memory);
    const path = join(folder, "proved");
    const file = new MemoryFile(await open(path, "w"), { sizeMax: memory.length });
    const known = new KnownPages();
    known.add(digestOf(memory));
    const pages = new MemoryPages(new WasmExtents(), { known, file });
    const offset = stream.indexOf(memory.subarray(630 * PAGE_BYTES, 631 * PAGE_BYTES));
    const frame = longFrameBuffer().fill(stream).subarray(0, offset);
    pages.see({ offset: 0, data: frame });
    freeFrame(frame);
    expect(pages.mayLeaveOut()).toBe(true);
    pages.stopReusing();
    pages.see({ offset, data: stream.subarray(offset) });
    await file.close();
    expect(pages.mayLeaveOut()).toBe(false);
    expect(readFileSync(path).equals(memory.subarray(0, 621 * PAGE_BYTES))).toBe(true);
  });

  it.each([
    { carried: 0, limit: Infinity, isFast: false },
    { carried: 40e6, limit: Infinity, isFast: false },
    { carried: 100e6, limit: 10e6, isFast: false },
    { carried: 100e6, limit: Infinity, isFast: true },
  ])("has a fast link after $carried B/s under a limit of $limit: $isFast", ({ carried, limit, isFast }) => {
    expect(hasProvedFast(carried, { bytesPerSecond: limit }, 1)).toBe(isFast);
  });

  it("gets no digests of its pages after the migration has ended", async () => {
    const file = join(folder, "late");
    writeFileSync(file, Buffer.alloc(PAGE_BYTES, 1));
    const path = Promise.withResolvers<string>();
    const kept = new KeptPages(() => path.promise);
    const sent: unknown[] = [];
    kept.tell({ send: (message) => sent.push(message), drained: async () => undefined });
    // The path is being looked for now.
    await new Promise((resolve) => setImmediate(resolve));
    await kept.close();
    path.resolve(file);
    await kept.told;
    expect(sent).toEqual([]);
  });

  it("does not send the pages that the destination has kept, and all of its memory arrives", async () => {
    const random = seeded(SEED);
    const memory = Buffer.alloc(PAGES * PAGE_BYTES);
    scribble(
      memory,
      Array.from({ length: 400 }, (_, page) => 600 + page),
      random,
    );
    const file = join(folder, "kept");
    writeFileSync(file, memory);
    scribble(memory, [610, 700, 701, 999], random);
    const stream = streamOf(memory);
    for (const trouble of [{}, { loseLinkAfter: 10_000 }]) {
      const { arrived, sentBytes } = await send(cut(stream, random), file, trouble);
      expect(arrived.equals(stream)).toBe(true);
      expect(sentBytes).toBeLessThan(stream.length / 5);
    }
  });

  it("gets every byte of a stream of xl, without the pages that the destination has kept", async () => {
    const random = seeded(SEED);
    const memory = Buffer.alloc(PAGES * PAGE_BYTES);
    const numbers = Array.from({ length: PAGES }, (_, page) => page);
    scribble(memory, numbers, random);
    const file = join(folder, "xen");
    writeFileSync(file, memory);
    scribble(memory, [10, 700, 702, 998], random);
    const passes = [[numbers.slice(0, 600), numbers.slice(600)], [[10, 700, 702]]];
    const pageOf = (page: number): Buffer => memory.subarray(page * PAGE_BYTES, (page + 1) * PAGE_BYTES);
    const frames = cut(xlStream({ passes, pageOf }), random).map(dataFrame);
    const stream = Buffer.concat([...frames, frameHead("whole")]);
    const { arrived, sentBytes } = await send([...frames, frameHead("whole")], file, {
      finder: new XenExtents(),
    });
    expect(arrived.equals(stream)).toBe(true);
    expect(sentBytes).toBeLessThan(stream.length / 5);
  });

  it("has the right bytes in each message, even if an old connection brings more after the link was lost", async () => {
    const random = seeded(SEED);
    const memory = Buffer.alloc(PAGES * PAGE_BYTES);
    scribble(
      memory,
      Array.from({ length: 400 }, (_, page) => 600 + page),
      random,
    );
    const stream = streamOf(memory);
    const hub = new MemoryHub();
    for (const name of ["a", "b"]) await hub.join(name).start();
    const pages = new MemoryPages(new WasmExtents(), { known: new KnownPages(), file: undefined });
    const relay = new MemoryRelay(outgoing(cut(stream, random)), { onLost: () => undefined, limiter, pages });
    await relay.produce();
    const { here, there } = await link(hub);
    // The destination has read the first MiB from the old connection by the time that the new one begins.
    void relay.sendOn(here, 1000, async (frame) => {
      relay.forget(1 << 20);
      return frame;
    });
    const decoder = codec.decodeSource();
    for await (const frame of there.frames()) {
      const message = decoder.decode(frame);
      if (message?.type !== "memory") throw new Error("no memory");
      const { offset, data } = message;
      expect(stream.subarray(offset, offset + data.length).equals(data)).toBe(true);
      if (offset + data.length === stream.length) break;
    }
    relay.stop();
  });

  it("sends all of its memory if the kept pages were damaged meanwhile", async () => {
    const random = seeded(SEED);
    const memory = Buffer.alloc(PAGES * PAGE_BYTES);
    scribble(
      memory,
      Array.from({ length: 400 }, (_, page) => 600 + page),
      random,
    );
    const file = join(folder, "damaged");
    const stream = streamOf(memory);
    for (const damaged of [memory.subarray(0, 800 * PAGE_BYTES), Buffer.alloc(memory.length, 7)]) {
      writeFileSync(file, memory);
      const damage = (): void => writeFileSync(file, damaged);
      const { arrived, sentBytes } = await send(cut(stream, random), file, { damage });
      expect(arrived.equals(stream)).toBe(true);
      expect(sentBytes).toBeGreaterThan(stream.length / 3);
    }
  });
});
