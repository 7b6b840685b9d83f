/**
 * Tests the memory of a domain that comes back: which pages are left out of the stream, and that the
 * hypervisor gets every byte of it all the same.
 */

import { randomBytes } from "node:crypto";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { open } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, describe, expect, it, onTestFinished } from "vitest";
import { type KeptFile, MemoryFile } from "../../../../node/data/domains/copies/kept-memory.ts";
import { decrypt } from "../../../../node/data/domains/copies/memory-cipher.ts";
import { KeptPages } from "../../../../node/data/migration/destination/kept-pages.ts";
import { KeptReader } from "../../../../node/data/migration/destination/kept-reader.ts";
import { KeptWindow } from "../../../../node/data/migration/destination/kept-window.ts";
import { nativeTagger, portableTagger } from "../../../../node/data/migration/page-tag.ts";
import { KeptTags } from "../../../../node/data/migration/source/memory/kept-tags.ts";
import { MemoryPages } from "../../../../node/data/migration/source/memory/memory-pages.ts";
import { MemoryRelay } from "../../../../node/data/migration/source/memory/memory-relay.ts";
import { codec } from "../../../../node/data/transfer/codec.ts";
import { hasProvedFast } from "../../../../node/data/transfer/slow-link.ts";
import { frameHead } from "../../../../node/hypervisors/stream-frames.ts";
import { XenExtents } from "../../../../node/hypervisors/xen/stream-extents.ts";
import { PAGE_BYTES, SECTOR_BYTES } from "../../../../node/test-guest/layout.ts";
import { MemoryEncoder } from "../../../../node/test-guest/memory-stream.ts";
import { WasmExtents } from "../../../../node/test-guest/stream-extents.ts";
import { TAGGED_PAGES_MAX } from "../../../../protocol/limits.ts";
import { recycle, takeBuffer } from "../../../../storage/blocks/bulk-buffers.ts";
import { linuxCalls } from "../../../../storage/files/linux.ts";
import { SEED, seeded } from "../../../seeded.ts";
import { dataFrame } from "../../hypervisors/data-frame.ts";
import { xlStream } from "../../hypervisors/xen/xl-streams.ts";
import { MemoryHub } from "../../transport/memory-network.ts";
import { encrypted, KEY, keepIn, keptIn, limiter, link, outgoing, send } from "./memory-way.ts";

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

  it("has the same tags on all hosts, which depend on the key, the address and every bit", () => {
    const [key, page] = [randomBytes(16), randomBytes(PAGE_BYTES)];
    const other = Buffer.from(page).fill(page[99]! ^ 1, 99, 100);
    const tagsBy = (tagger: typeof nativeTagger): string[] =>
      [
        { key, number: 1, page },
        { key: Buffer.alloc(16), number: 1, page },
        { key, number: 1 + 2 ** 32, page },
        { key, number: 1, page: other },
      ].map((each) => {
        const tag = Buffer.alloc(16);
        tagger(each.key)!(each.number, each.page, tag);
        return tag.toString("hex");
      });
    expect(tagsBy(nativeTagger)).toEqual(tagsBy(portableTagger));
    expect(new Set(tagsBy(nativeTagger)).size).toBe(4);
  });

  it("has its kept pages read only a window ahead of the stream, however large and sparse the file is", async () => {
    const file = await open(join(folder, "large"), "w+");
    const [far, page] = [2 ** 26, randomBytes(PAGE_BYTES)];
    await file.write(encrypted(Buffer.alloc((TAGGED_PAGES_MAX + 300) * PAGE_BYTES, 1)));
    await file.write(encrypted(page, far * PAGE_BYTES), 0, PAGE_BYTES, far * PAGE_BYTES);
    const reader = await KeptReader.open({ path: join(folder, "large"), key: KEY });
    const window = new KeptWindow(reader, portableTagger(Buffer.alloc(16)));
    let reads = 0;
    const tagged = async (): Promise<number[]> => {
      const numbers: number[] = [];
      for (; window.wantsMore; reads++) numbers.push(...((await window.readMore())?.pages ?? []));
      return numbers;
    };
    expect(await tagged()).toHaveLength(TAGGED_PAGES_MAX);
    window.reached(2500);
    expect([window.page(2499), window.page(2500)?.[0]]).toEqual([undefined, 1]);
    expect((await tagged()).slice(-2)).toEqual([TAGGED_PAGES_MAX + 299, far]);
    expect(page.equals(window.page(far)!)).toBe(true);
    expect(reads).toBeLessThan(40);
    await reader.close();
    await file.close();
  });

  it("has its kept pages read past the page cache", async () => {
    // The temporary folder may be in memory.
    const onDisk = mkdtempSync("/var/tmp/sojourn-kept-");
    onTestFinished(() => rmSync(onDisk, { recursive: true }));
    const [path, memory] = [join(onDisk, "memory"), randomBytes(2500 * PAGE_BYTES)];
    const [file, whole] = [await open(path, "w+"), { offset: 0, length: memory.length }];
    await file.writeFile(encrypted(memory));
    await file.datasync();
    await linuxCalls()!.dropCachedLater(file.fd, whole);
    const cachedCount = () => linuxCalls()!.cachedPages(file.fd, whole)!.filter(Boolean).length;
    const [before, reader, pieces] = [
      cachedCount(),
      await KeptReader.open({ path, key: KEY }),
      [] as Buffer[],
    ];
    for (let piece = await reader.next(0); piece.count > 0; piece = await reader.next(0))
      pieces.push(Buffer.from(piece.bytes.subarray(0, piece.count * PAGE_BYTES)));
    await reader.close();
    expect(Buffer.concat(pieces).equals(memory)).toBe(true);
    expect(cachedCount()).toBeLessThanOrEqual(before);
    await file.close();
  });

  it("has a page sent whose tag differs in any one byte", () => {
    const [tags, page] = [new KeptTags(), randomBytes(PAGE_BYTES)];
    const tagger = portableTagger(tags.ask().key);
    for (let number = 0; number <= 16; number++) {
      const tag = Buffer.alloc(16);
      tagger(number, page, tag);
      tags.add({
        type: "page-tags",
        pages: [number],
        tags: tag.map((byte, at) => byte ^ Number(at === number)),
      });
      expect(tags.has(number, page)).toBe(number === 16);
    }
  });

  it("has no page left out because of an earlier answer when the destination is asked again", async () => {
    const [file, page] = [join(folder, "again"), Buffer.alloc(PAGE_BYTES, 1)];
    keepIn(file, Buffer.concat([page, page]));
    const tags = new KeptTags();
    const kept = await keptIn(file, tags);
    expect(tags.has(0, page)).toBe(true);
    tags.ask();
    expect(tags.has(1, page)).toBe(false);
    kept.close();
  });

  it("has its memory kept from frames that are freed, until the link proves fast", async () => {
    const memory = Buffer.alloc(PAGES * PAGE_BYTES);
    scribble(memory, [600, 610, 620, 630], seeded(SEED));
    const stream = streamOf(memory);
    const path = join(folder, "proved");
    const file = new MemoryFile(await open(path, "w"), { sizeMax: memory.length });
    const key = Buffer.from(file.key!);
    const pages = new MemoryPages(new WasmExtents(), { tags: new KeptTags(), file });
    const offset = stream.indexOf(memory.subarray(630 * PAGE_BYTES, 631 * PAGE_BYTES));
    const frame = takeBuffer(1 << 20)
      .fill(stream)
      .subarray(0, offset);
    pages.see({ offset: 0, data: frame });
    recycle(frame);
    pages.stopKeeping();
    pages.see({ offset, data: stream.subarray(offset) });
    await file.close();
    const kept = readFileSync(path);
    decrypt(key, 0, kept);
    expect(kept.equals(memory.subarray(0, 621 * PAGE_BYTES))).toBe(true);
  });

  it.each([
    { carried: 0, limit: Infinity, isFast: false },
    { carried: 40e6, limit: Infinity, isFast: false },
    { carried: 100e6, limit: 10e6, isFast: false },
    { carried: 100e6, limit: Infinity, isFast: true },
  ])("has a fast link after $carried B/s under a limit of $limit: $isFast", ({ carried, limit, isFast }) => {
    expect(hasProvedFast(carried, { bytesPerSecond: limit }, 1)).toBe(isFast);
  });

  it("gets no tags of its pages after the migration has ended", async () => {
    const file = join(folder, "late");
    keepIn(file, Buffer.alloc(PAGE_BYTES, 1));
    const path = Promise.withResolvers<KeptFile>();
    const sent: unknown[] = [];
    const kept = new KeptPages(
      () => path.promise,
      (message) => sent.push(message),
    );
    kept.tell(Buffer.alloc(16));
    kept.close();
    path.resolve({ path: file, key: KEY });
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
    keepIn(file, memory);
    scribble(memory, [610, 700, 701, 999], random);
    const stream = streamOf(memory);
    const { arrived, sentBytes } = await send(cut(stream, random), file);
    expect(arrived.equals(stream)).toBe(true);
    expect(sentBytes).toBeLessThan(stream.length / 5);
    // The pages that were in flight are sent whole.
    const afterCut = await send(cut(stream, random), file, { loseLinkAfter: 1000 });
    expect(afterCut.arrived.equals(stream)).toBe(true);
    expect(afterCut.pagesLeftOut).toBeGreaterThan(0);
  });

  it("gets every byte of a stream of xl, without the pages that the destination has kept", async () => {
    const random = seeded(SEED);
    const memory = Buffer.alloc(PAGES * PAGE_BYTES);
    const numbers = Array.from({ length: PAGES }, (_, page) => page);
    scribble(memory, numbers, random);
    const file = join(folder, "xen");
    keepIn(file, memory);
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
    const pages = new MemoryPages(new WasmExtents(), { tags: new KeptTags(), file: undefined });
    const relay = new MemoryRelay(outgoing(cut(stream, random)), { onLost: () => undefined, limiter, pages });
    await relay.produce();
    const { here, there } = await link(hub);
    // The destination has read the first MiB from the old connection by the time that the new one begins.
    void relay.sendOn(here, 1000, {
      pack: async (frame) => {
        relay.forget(1 << 20);
        return frame;
      },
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

  it("gets the pages that were tagged, or else whole pages, if the file is damaged meanwhile", async () => {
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
      keepIn(file, memory);
      const tagged = await send(cut(stream, random), file, { damage: () => keepIn(file, damaged) });
      expect(tagged.arrived.equals(stream)).toBe(true);
      expect(tagged.sentBytes).toBeLessThan(stream.length / 5);
      keepIn(file, memory);
      // The destination reads the file anew, but the source keeps its earlier tags.
      const damage = (kept: KeptPages): Promise<void> => {
        keepIn(file, damaged);
        kept.tell(Buffer.alloc(16));
        return kept.told;
      };
      const { arrived, sentBytes } = await send(cut(stream, random), file, { damage, losesLaterTags: true });
      expect(arrived.equals(stream)).toBe(true);
      expect(sentBytes).toBeGreaterThan(stream.length / 3);
    }
  });
});
