/** Tests the ability `page-changes`: little is sent for a page that has changed little, and every byte arrives. */

import { describe, expect, it } from "vitest";
import { withChangesApplied } from "../../../../node/data/migration/destination/received-pages.ts";
import { agreedBanks, banksFor, PageCache } from "../../../../node/data/migration/page-cache.ts";
import type { PackFrame } from "../../../../node/data/migration/session.ts";
import { SentPages } from "../../../../node/data/migration/source/memory/sent-pages.ts";
import { codec } from "../../../../node/data/transfer/codec.ts";
import { presentAbilities } from "../../../../node/data/transfer/packing/packer.ts";
import type { ExtentFinder } from "../../../../node/hypervisors/memory-extents.ts";
import { QemuExtents } from "../../../../node/hypervisors/qemu/stream-extents.ts";
import { XenExtents } from "../../../../node/hypervisors/xen/stream-extents.ts";
import { MemoryEncoder } from "../../../../node/test-guest/memory-stream.ts";
import { WasmExtents } from "../../../../node/test-guest/stream-extents.ts";
import { ProtocolError } from "../../../../protocol/errors.ts";
import { BANK_PAGES, LONG_CHUNK_SIZE_MAX, MEMORY_CHUNK_SIZE_MAX } from "../../../../protocol/limits.ts";
import { applyChanges, CHANGES_BYTES_MAX, writeChanges } from "../../../../protocol/page-changes.ts";
import { SEED, seeded } from "../../../seeded.ts";
import { dataFrame } from "../../hypervisors/data-frame.ts";
import { qemuStreamOf } from "../../hypervisors/qemu/made-stream.ts";
import { xlStream } from "../../hypervisors/xen/xl-streams.ts";
import { send } from "./memory-way.ts";

console.info(`page-changes.test: SEED=${SEED}`);
const PAGE_BYTES = 4096;
/** The test guest's memory begins with its own tables, so the pages of these tests lie above them. */
const FIRST_PAGE = 600;
const NUMBERS = Array.from({ length: 256 }, (_, index) => FIRST_PAGE + index);
const PASS_BYTES = NUMBERS.length * PAGE_BYTES;
const NO_FILE = "/nonexistent";

function randomBytes(length: number, random: () => number): Buffer {
  const words = Uint32Array.from({ length: length / 4 }, () => random() * 2 ** 32);
  return Buffer.from(words.buffer);
}

function pageOf(memory: Buffer, number: number): Buffer {
  return memory.subarray(number * PAGE_BYTES, (number + 1) * PAGE_BYTES);
}

/** Returns a guest's memory at each of its passes. Between two passes, it writes `changedBytes` in each page. */
function memoriesOf({ passes, changedBytes }: { passes: number; changedBytes: number }): Buffer[] {
  const random = seeded(SEED);
  const memory = Buffer.alloc(1024 * PAGE_BYTES);
  memory.set(randomBytes(PASS_BYTES, random), FIRST_PAGE * PAGE_BYTES);
  return Array.from({ length: passes }, () => {
    for (const number of NUMBERS) {
      // Spread the bytes over the page: the test guest itself leaves out the sectors that have not changed.
      const page = pageOf(memory, number);
      const step = PAGE_BYTES / changedBytes;
      for (let at = Math.floor(random() * step); at < PAGE_BYTES; at += step) page[at]! ^= 1 + random() * 255;
    }
    return Buffer.from(memory);
  });
}

function qemuStream(memories: readonly Buffer[]): Buffer[] {
  const pages = memories.flatMap((memory) =>
    NUMBERS.map((number) => ({ number, page: pageOf(memory, number) })),
  );
  return [dataFrame(qemuStreamOf(pages))];
}

function xenStream(memories: readonly Buffer[]): Buffer[] {
  let count = 0;
  const next = (number: number): Buffer => pageOf(memories[Math.floor(count++ / NUMBERS.length)]!, number);
  return [dataFrame(xlStream({ passes: memories.map(() => [NUMBERS]), pageOf: next, typeOf: () => 0 }))];
}

function wasmStream(memories: readonly Buffer[]): Buffer[] {
  const memory = Buffer.alloc(memories[0]!.length);
  const encoder = new MemoryEncoder(memory, { chunkBytes: 256 << 10 });
  const parts: Buffer[] = [];
  for (const now of memories) {
    memory.set(now);
    for (const number of NUMBERS) {
      if (encoder.isFull) parts.push(encoder.take());
      encoder.page(number);
    }
  }
  encoder.end();
  return [...parts, encoder.take()];
}

/** Sends the stream with changes, checks that all of it arrives, and returns how many bytes were sent. */
async function sentBytesOf(
  pieces: readonly Buffer[],
  way: { finder: ExtentFinder; pack?: PackFrame; loseLinkAfter?: number },
): Promise<number> {
  const { arrived, sentBytes } = await send(pieces, NO_FILE, { ...way, wantsChanges: () => true });
  expect(arrived.equals(Buffer.concat(pieces))).toBe(true);
  return sentBytes;
}

describe.each([
  { name: "QEMU", streamOf: qemuStream, finder: () => new QemuExtents() },
  { name: "Xen", streamOf: xenStream, finder: () => new XenExtents() },
  { name: "the test guest", streamOf: wasmStream, finder: () => new WasmExtents() },
])("the memory stream of $name", ({ streamOf, finder }) => {
  it("has hardly more than one pass if the guest changes 8 bytes of each page", async () => {
    const pieces = streamOf(memoriesOf({ passes: 4, changedBytes: 8 }));
    expect(await sentBytesOf(pieces, { finder: finder() })).toBeLessThan(1.08 * PASS_BYTES);
  });

  it("hardly grows if the guest rewrites whole pages", async () => {
    const pieces = streamOf(memoriesOf({ passes: 2, changedBytes: PAGE_BYTES }));
    expect(await sentBytesOf(pieces, { finder: finder() })).toBeLessThan(2.02 * PASS_BYTES);
  });
});

describe("a stream with changes", () => {
  it("goes on with changes after a lost link", async () => {
    const pieces = qemuStream(memoriesOf({ passes: 8, changedBytes: 8 }));
    const way = { finder: new QemuExtents(), loseLinkAfter: 1.03 * PASS_BYTES };
    expect(await sentBytesOf(pieces, way)).toBeLessThan(2.3 * PASS_BYTES);
  });

  it.each([1, Number.POSITIVE_INFINITY])(
    "arrives whole if %d messages change a wrong page",
    async (count) => {
      let left = count;
      const pack: PackFrame = async (frame) => {
        const message = codec.decodeSource().decode(Buffer.concat(frame));
        if (message?.type !== "memory-changes" || !message.pages[0]!.isChanges || left-- <= 0) return frame;
        const pages = message.pages.map((page) => ({ ...page, slot: page.slot + 1 }));
        return codec.encode({ ...message, pages })[0]!;
      };
      const pieces = qemuStream(memoriesOf({ passes: 8, changedBytes: 8 }));
      const sentBytes = await sentBytesOf(pieces, { finder: new QemuExtents(), pack });
      // After a single mismatch, the pages are sent whole only once more.
      if (count === 1) expect(sentBytes).toBeLessThan(2.5 * PASS_BYTES);
      else expect(sentBytes).toBeGreaterThan(6 * PASS_BYTES);
    },
  );

  it("is accepted only by a host with enough memory", () => {
    expect(presentAbilities(2 ** 31)).toContain("page-changes");
    expect(presentAbilities(2 ** 29)).not.toContain("page-changes");
  });
});

describe("a long piece of the stream", () => {
  it.each([
    { hasChanges: false, bytesMax: LONG_CHUNK_SIZE_MAX },
    { hasChanges: true, bytesMax: MEMORY_CHUNK_SIZE_MAX },
  ])("is sent in messages of up to $bytesMax bytes: %o", async ({ hasChanges, bytesMax }) => {
    const pieces = qemuStream(memoriesOf({ passes: 2, changedBytes: PAGE_BYTES }));
    let longest = 0;
    const pack: PackFrame = async (frame) => {
      const message = codec.decodeSource().decode(Buffer.concat(frame))!;
      if ("data" in message) longest = Math.max(longest, message.data.length);
      return frame;
    };
    const way = { finder: new QemuExtents(), pack, wantsChanges: () => hasChanges };
    expect((await send(pieces, NO_FILE, way)).arrived.equals(Buffer.concat(pieces))).toBe(true);
    expect(longest).toBeLessThanOrEqual(bytesMax);
    expect(longest).toBeGreaterThan(bytesMax / 2);
  });
});

describe("the cache", () => {
  /** Sends these passes through a cache of 100 pages. Returns how many pages of each pass were sent as changes. */
  function changedIn(passes: readonly (readonly number[])[]): number[] {
    const random = seeded(SEED);
    const [sent, received] = [new SentPages(100), new PageCache()];
    let offset = 0;
    const isChanges = (number: number, pass: number): boolean => {
      const data = Buffer.alloc(PAGE_BYTES, number);
      data.set(randomBytes(8, random));
      offset += PAGE_BYTES;
      const message = sent.messageOf({ offset, data }, [{ offset, number, pass }]);
      if (message === undefined) return false;
      expect(message.pages[0]!.slot).toBeLessThan(100);
      expect(data.equals(withChangesApplied(message, received)!)).toBe(true);
      return message.pages[0]!.isChanges;
    };
    return passes.map((numbers, pass) => numbers.filter((number) => isChanges(number, pass)).length);
  }
  const range = (from: number, to: number): number[] =>
    Array.from({ length: to - from }, (_, at) => from + at);

  it("gives its room to the pages that the guest keeps writing", () => {
    expect(changedIn([range(0, 500), range(300, 400), range(300, 400)])).toEqual([0, 0, 100]);
  });

  it("keeps its pages if the guest writes more than fit", () => {
    expect(changedIn([range(0, 300), range(0, 300), range(0, 300)])).toEqual([0, 100, 100]);
  });

  it("is sized by the guest, and by the free memory of both hosts", () => {
    const GIB = 2 ** 30;
    expect(banksFor(0.6 * GIB, 64 * GIB)).toBe(3);
    expect(banksFor(16 * GIB, 5 * GIB)).toBe(5);
    expect(banksFor(16 * GIB, 64 * GIB)).toBe(16);
    expect(banksFor(16 * GIB, -GIB)).toBe(1);
    const agreed = (announced: string): number => agreedBanks(4, (name) => name === announced);
    expect(["page-banks-2", "page-banks-16", "page-changes"].map(agreed)).toEqual([2, 4, 1]);
  });

  it("grows beyond one bank only for rewritten pages, and not after the destination has refused that", () => {
    const [sent, received] = [new SentPages(2 * BANK_PAGES), new PageCache(2 * BANK_PAGES)];
    const data = Buffer.alloc(PAGE_BYTES, 1);
    const messageOf = (number: number, pass: number) =>
      sent.messageOf({ offset: 0, data }, [{ offset: 0, number, pass }]);
    for (const number of range(0, BANK_PAGES)) messageOf(number, 0);
    expect(messageOf(BANK_PAGES, 0)).toBeUndefined();
    for (const pass of [1, 2]) {
      data[0] = pass;
      const message = messageOf(BANK_PAGES, pass)!;
      expect(message.pages).toEqual([{ place: 0, slot: BANK_PAGES, isChanges: pass === 2 }]);
      expect(withChangesApplied(message, received)).toEqual(data);
      expect(withChangesApplied(message, new PageCache())).toBeUndefined();
    }
    sent.clear();
    for (const number of range(0, BANK_PAGES)) messageOf(number, 3);
    expect(messageOf(BANK_PAGES, 3)).toBeUndefined();
  });

  it("has slots in all banks that survive the wire", () => {
    const slots = [16 * BANK_PAGES - 1, 0, BANK_PAGES, BANK_PAGES - 1, 3 * BANK_PAGES + 7];
    const pages = slots.map((slot, at) => ({ place: at * PAGE_BYTES, slot, isChanges: at % 2 === 0 }));
    const [digest, data] = [Buffer.alloc(16), Buffer.alloc(1)];
    const [frame] = codec.encode({ type: "memory-changes", offset: 0, pages, digest, data });
    expect(codec.decodeSource().decode(Buffer.concat(frame!))).toMatchObject({ pages });
  });

  it("takes memory only for the slots in use, and gives it back", () => {
    const cache = new PageCache();
    const page = cache.page(BANK_PAGES - 1);
    expect(cache.allocatedBytes).toBe(4 << 20);
    cache.free();
    expect([cache.allocatedBytes, page.length]).toEqual([0, 0]);
  });
});

describe("the changes of a page", () => {
  it("turn the older page into the newer one, wherever they are", () => {
    const random = seeded(SEED);
    const changes = Buffer.alloc(CHANGES_BYTES_MAX);
    for (let run = 0; run < 200; run++) {
      const older = randomBytes(PAGE_BYTES, random);
      const newer = Buffer.from(older);
      const places = Array.from({ length: run }, () => Math.floor(random() * PAGE_BYTES));
      for (const place of run % 2 === 0 ? places : [0, PAGE_BYTES - 1, ...places]) newer[place]! ^= 0xff;
      const length = writeChanges(newer, older, changes);
      expect(applyChanges(changes, older)).toBe(length);
      expect(older.equals(newer)).toBe(true);
    }
  });

  it.each([
    ["no count", ""],
    ["a missing run", "0001"],
    ["a run that is cut off", "0001 0000 0002 01020304"],
    ["a run beyond the page", "0001 0400 0001 01020304"],
  ])("are refused with %s", (_name, hex) => {
    const data = Buffer.from(hex.replaceAll(" ", ""), "hex");
    const pages = [{ place: 0, slot: 0, isChanges: true }];
    const message = { type: "memory-changes", offset: 0, pages, digest: Buffer.alloc(16), data } as const;
    expect(() => withChangesApplied(message, new PageCache())).toThrow(ProtocolError);
  });
});
