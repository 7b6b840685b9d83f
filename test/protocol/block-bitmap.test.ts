import { describe, expect, it } from "vitest";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { SPAN_BLOCKS } from "../../protocol/block-bitmap-span.ts";
import { CHUNK_BLOCKS } from "../../protocol/block-bitmap-wire.ts";
import { AssertionFailure, ProtocolError } from "../../protocol/errors.ts";
import { BLOCK_COUNT_MAX } from "../../protocol/limits.ts";
import * as fc from "../properties.ts";

/**
 * The size of the vbd in these tests: three chunks, of which the last one is short. Its size is no multiple of 8 or
 * 32.
 */
const BLOCK_COUNT = 2 * CHUNK_BLOCKS + 77;

type Operation =
  | { do: "add" | "delete"; block: number }
  | { do: "addRange" | "deleteRange"; start: number; count: number }
  | { do: "union" | "subtract" | "intersect"; start: number; count: number; every: number };

/** Starts and ends of ranges. Many are near the borders of words and chunks, where mistakes are likely. */
const position = fc.oneof(
  fc.integer({ min: 0, max: BLOCK_COUNT }),
  fc
    .tuple(
      fc.constantFrom(0, 32, CHUNK_BLOCKS, 2 * CHUNK_BLOCKS, BLOCK_COUNT),
      fc.integer({ min: -33, max: 33 }),
    )
    .map(([border, delta]) => Math.min(BLOCK_COUNT, Math.max(0, border + delta))),
);

const range = fc
  .tuple(position, position)
  .map(([a, b]) => ({ start: Math.min(a, b), count: Math.abs(a - b) }));

const operation: fc.Arbitrary<Operation> = fc.oneof(
  fc.record({
    do: fc.constantFrom("add" as const, "delete" as const),
    block: position.map((block) => Math.min(block, BLOCK_COUNT - 1)),
  }),
  fc
    .tuple(fc.constantFrom("addRange" as const, "deleteRange" as const), range)
    .map(([name, blocks]) => ({ do: name, ...blocks })),
  fc
    .tuple(
      fc.constantFrom("union" as const, "subtract" as const, "intersect" as const),
      range,
      fc.constantFrom(1, 2, 1000),
    )
    .map(([name, blocks, every]) => ({ do: name, ...blocks, every })),
);

/** Applies an operation to the model with which the bitmap is compared: an array with one octet per block. */
function applyToModel(model: Uint8Array, op: Operation): void {
  if ("block" in op) {
    model[op.block] = op.do === "add" ? 1 : 0;
  } else if (!("every" in op)) {
    model.fill(op.do === "addRange" ? 1 : 0, op.start, op.start + op.count);
  } else {
    const other = new Uint8Array(BLOCK_COUNT);
    for (let block = op.start; block < op.start + op.count; block += op.every) other[block] = 1;
    for (let block = 0; block < BLOCK_COUNT; block++) {
      const [mine, theirs] = [model[block]!, other[block]!];
      model[block] = { union: mine | theirs, subtract: mine & ~theirs, intersect: mine & theirs }[op.do];
    }
  }
}

function apply(bitmap: BlockBitmap, op: Operation): void {
  if ("block" in op) {
    bitmap[op.do](op.block);
  } else if (!("every" in op)) {
    bitmap[op.do](op.start, op.count);
  } else {
    const other = new BlockBitmap(BLOCK_COUNT);
    if (op.every === 1) other.addRange(op.start, op.count);
    else for (let block = op.start; block < op.start + op.count; block += op.every) other.add(block);
    bitmap[op.do](other);
  }
}

function runsOf(model: Uint8Array): { start: number; count: number }[] {
  const runs: { start: number; count: number }[] = [];
  for (let start = model.indexOf(1); start >= 0; ) {
    const zero = model.indexOf(0, start);
    const end = zero < 0 ? model.length : zero;
    runs.push({ start, count: end - start });
    start = zero < 0 ? -1 : model.indexOf(1, end);
  }
  return runs;
}

describe("block-bitmap", () => {
  it("after any operations a bitmap has the same blocks as a plain array, also after encoding and decoding", async () => {
    const steps = fc.array(fc.tuple(operation, fc.boolean()), { maxLength: 12 });
    await fc.assert(
      fc.property(steps, position, (operations, from) => {
        let bitmap = new BlockBitmap(BLOCK_COUNT);
        const model = new Uint8Array(BLOCK_COUNT);
        for (const [op, travels] of operations) {
          // Encode the bitmap before each change. The bitmap may keep the encoded octets, but must not return them
          // again after the change.
          const raw = bitmap.encode();
          if (travels) bitmap = BlockBitmap.decode(raw, BLOCK_COUNT);
          apply(bitmap, op);
          applyToModel(model, op);
        }
        const runs = runsOf(model);
        expect([...bitmap.runs()]).toEqual(runs);
        expect(bitmap.population).toBe(runs.reduce((sum, run) => sum + run.count, 0));
        const next = model.indexOf(1, from);
        expect(bitmap.next(from)).toBe(next < 0 ? undefined : next);
        if (from < BLOCK_COUNT) expect(bitmap.has(from)).toBe(model[from] === 1);
        expect(bitmap.equals(bitmap.clone())).toBe(true);
        const travelled = BlockBitmap.decode(bitmap.encode(), BLOCK_COUNT);
        expect([...travelled.runs()]).toEqual(runs);
        if (from < BLOCK_COUNT) expect(travelled.has(from)).toBe(model[from] === 1);
        // A clone does not keep the octets of an earlier encoding, so it really encodes its blocks.
        expect(travelled.clone().encode()).toEqual(bitmap.encode());
        expect(travelled.equals(bitmap)).toBe(true);
      }),
      { numRuns: 300 },
    );
  });

  it("a bitmap of many spans stays correct when it is packed, and its clones do not change with it", async () => {
    const blockCount = 3 * SPAN_BLOCKS + CHUNK_BLOCKS + 5;
    const borders = [
      0,
      CHUNK_BLOCKS,
      SPAN_BLOCKS,
      SPAN_BLOCKS + CHUNK_BLOCKS,
      2 * SPAN_BLOCKS,
      3 * SPAN_BLOCKS,
    ];
    const near = borders.flatMap((border) => [border - 1, border, border + 1, border + 3000]);
    const places = [...new Set([...near.slice(1), blockCount - 1, blockCount])].toSorted((a, b) => a - b);
    const place = fc.integer({ min: 0, max: places.length - 1 });
    const name = fc.constantFrom(
      "addRange",
      "deleteRange",
      "union",
      "subtract",
      "intersect",
      "pack",
      "clone",
    );
    await fc.assert(
      fc.property(fc.array(fc.tuple(name, place, place), { maxLength: 14 }), (steps) => {
        const bitmap = new BlockBitmap(blockCount);
        // For each range of blocks between two neighbouring `places`: whether the range is in the set. Every
        // operation begins and ends at one of the places, so no range is ever in the set only in part.
        const model = places.slice(1).map(() => false);
        const runs = () =>
          model.flatMap((isSet, at) => {
            const end = model.indexOf(false, at);
            if (!isSet || model[at - 1]) return [];
            return [{ start: places[at]!, count: places[end < 0 ? model.length : end]! - places[at]! }];
          });
        const clones: { clone: BlockBitmap; expected: ReturnType<typeof runs> }[] = [];
        for (const [step, one, other] of steps) {
          const [from, to] = [Math.min(one, other), Math.max(one, other)];
          const [start, count] = [places[from]!, places[to]! - places[from]!];
          const theirs = new BlockBitmap(blockCount);
          theirs.addRange(start, count);
          if (step === "pack") bitmap.pack();
          else if (step === "clone") clones.push({ clone: bitmap.clone(), expected: runs() });
          else if (step === "addRange" || step === "deleteRange") bitmap[step](start, count);
          else bitmap[step](one < other ? theirs : theirs.pack());
          if (step === "addRange" || step === "union") model.fill(true, from, to);
          if (step === "deleteRange" || step === "subtract") model.fill(false, from, to);
          if (step === "intersect") model.fill(false, 0, from).fill(false, to);
        }
        clones.push({ clone: bitmap, expected: runs() });
        for (const { clone, expected } of clones) {
          expect([...clone.runs()]).toEqual(expected);
          expect(clone.population).toBe(expected.reduce((sum, run) => sum + run.count, 0));
          const again = new BlockBitmap(blockCount);
          for (const run of expected) again.addRange(run.start, run.count);
          expect([again.equals(clone), again.encode()]).toEqual([true, clone.encode()]);
        }
      }),
      { numRuns: 1000 },
    );
  });

  it("a grown bitmap equals one that had the larger size from the start", async () => {
    const ranges = fc.array(range, { maxLength: 4 });
    await fc.assert(
      fc.property(position, ranges, fc.boolean(), (before, written, isSet) => {
        const [bitmap, expected] = [new BlockBitmap(before), new BlockBitmap(BLOCK_COUNT)];
        for (const { start, count } of written) {
          if (start >= before) continue;
          for (const each of [bitmap, expected]) each.addRange(start, Math.min(count, before - start));
        }
        const shorter = bitmap.clone();
        bitmap.encode();
        bitmap.grow(BLOCK_COUNT, { isSet });
        if (isSet) expected.addRange(before, BLOCK_COUNT - before);
        expect([...bitmap.runs()]).toEqual([...expected.runs()]);
        expect(bitmap.encode()).toEqual(expected.encode());
        expect([shorter.blockCount, bitmap.blockCount]).toEqual([before, BLOCK_COUNT]);

        const united = BlockBitmap.of(BLOCK_COUNT, [BLOCK_COUNT - 1]);
        united.union(shorter);
        if (!isSet) {
          expected.add(BLOCK_COUNT - 1);
          expect([...united.runs()]).toEqual([...expected.runs()]);
        }
        expect([...shorter.runs()].every(({ start, count }) => start + count <= before)).toBe(true);
      }),
    );
  });

  it("a full bitmap of the largest vbd takes less than 2 MiB of memory and 8 octets on the wire", () => {
    const bitmap = BlockBitmap.full(BLOCK_COUNT_MAX);
    expect(bitmap.population).toBe(BLOCK_COUNT_MAX);
    expect(bitmap.allocatedBytes).toBeLessThan(2 << 20);
    expect(bitmap.nextRun(0, BLOCK_COUNT_MAX)).toEqual({ start: 0, count: BLOCK_COUNT_MAX });
    expect(bitmap.encode().length).toBeLessThan(8);
  });

  it("a bitmap can address every block of the largest vbd", () => {
    const last = BLOCK_COUNT_MAX - 1;
    const bitmap = BlockBitmap.of(BLOCK_COUNT_MAX, [2 ** 31 - 1, 2 ** 31, last]);
    expect([...bitmap]).toEqual([2 ** 31 - 1, 2 ** 31, last]);
    expect(bitmap.next(last)).toBe(last);
    expect(bitmap.next(BLOCK_COUNT_MAX)).toBeUndefined();
    bitmap.deleteRange(2 ** 31, 2 ** 31);
    expect([...bitmap]).toEqual([2 ** 31 - 1]);
    expect([...BlockBitmap.decode(bitmap.encode(), BLOCK_COUNT_MAX)]).toEqual([2 ** 31 - 1]);
  });

  it("a chunk's memory is freed when the chunk becomes empty or full", () => {
    const bitmap = new BlockBitmap(BLOCK_COUNT);
    const empty = bitmap.allocatedBytes;
    bitmap.addRange(0, CHUNK_BLOCKS);
    const full = bitmap.allocatedBytes;
    bitmap.delete(5);
    expect(bitmap.allocatedBytes).toBe(full + CHUNK_BLOCKS / 8);
    bitmap.add(5);
    expect(bitmap.allocatedBytes).toBe(full);
    bitmap.clear();
    expect([bitmap.allocatedBytes, bitmap.population]).toEqual([empty, 0]);
  });

  it("a bitmap for 1 TiB takes at most 32 MiB and its index, whichever blocks are in it", () => {
    const bitmap = new BlockBitmap(2 ** 28);
    for (let block = 0; block < 2 ** 28; block += CHUNK_BLOCKS / 2) bitmap.add(block);
    expect(bitmap.allocatedBytes).toBeLessThanOrEqual((32 << 20) + (128 << 10));
  });

  it("delete returns whether the block was in the bitmap", () => {
    const bitmap = BlockBitmap.of(100, [7]);
    expect([bitmap.delete(7), bitmap.delete(7)]).toEqual([true, false]);
  });

  it("nextRun returns no more blocks than requested", () => {
    const bitmap = new BlockBitmap(BLOCK_COUNT);
    bitmap.addRange(CHUNK_BLOCKS - 10, 20);
    expect(bitmap.nextRun(0, 15)).toEqual({ start: CHUNK_BLOCKS - 10, count: 15 });
    expect(bitmap.nextRun(CHUNK_BLOCKS + 5, 15)).toEqual({ start: CHUNK_BLOCKS + 5, count: 5 });
    expect(bitmap.nextRun(CHUNK_BLOCKS + 10, 15)).toBeUndefined();
  });

  it("blocks can be deleted from a bitmap while it is iterated", () => {
    const bitmap = BlockBitmap.full(BLOCK_COUNT);
    let seen = 0;
    for (const block of bitmap) {
      bitmap.deleteRange(block, Math.min(1000, BLOCK_COUNT - block));
      seen += 1;
    }
    expect([seen, bitmap.population]).toEqual([Math.ceil(BLOCK_COUNT / 1000), 0]);
  });

  it.each<[how: string, change: (bitmap: BlockBitmap) => void, blocks: number[]]>([
    ["a block is added", (bitmap) => bitmap.add(2), [1, 2, 9]],
    ["a block is removed", (bitmap) => bitmap.delete(1), [9]],
    ["a range is added", (bitmap) => bitmap.addRange(1, 3), [1, 2, 3, 9]],
    ["a range is removed", (bitmap) => bitmap.deleteRange(0, 5), [9]],
    ["another set is added", (bitmap) => bitmap.union(BlockBitmap.of(100, [3])), [1, 3, 9]],
    ["another set is taken away", (bitmap) => bitmap.subtract(BlockBitmap.of(100, [9])), [1]],
    ["another set is intersected with it", (bitmap) => bitmap.intersect(BlockBitmap.of(100, [9])), [9]],
  ])("a bitmap and its clones do not affect each other when %s", (_, change, blocks) => {
    for (const changed of [0, 1, 2]) {
      const bitmap = BlockBitmap.of(100, [1, 9]);
      const all = [bitmap, bitmap.clone(), bitmap.clone().clone()];
      change(all[changed]!);
      const expected = all.map((_, index) => (index === changed ? blocks : [1, 9]));
      expect(all.map((each) => [...each])).toEqual(expected);
      expect(all.map(({ population }) => population)).toEqual(expected.map(({ length }) => length));
    }
  });

  it("a bitmap can be united, intersected and subtracted with itself", () => {
    const bitmap = BlockBitmap.of(100, [1, 50]);
    bitmap.union(bitmap);
    bitmap.intersect(bitmap);
    expect([...bitmap]).toEqual([1, 50]);
    bitmap.subtract(bitmap);
    expect(bitmap.population).toBe(0);
  });

  it.each<[string, (bitmap: BlockBitmap) => unknown]>([
    ["a block at the end", (bitmap) => bitmap.add(100)],
    ["a negative block", (bitmap) => bitmap.has(-1)],
    ["half a block", (bitmap) => bitmap.delete(0.5)],
    ["a range over the end", (bitmap) => bitmap.addRange(90, 11)],
    ["a negative count", (bitmap) => bitmap.deleteRange(90, -1)],
    ["a start past the end", (bitmap) => bitmap.next(101)],
    ["a bitmap of another size", (bitmap) => bitmap.union(new BlockBitmap(101))],
    ["a size over the limit", () => new BlockBitmap(BLOCK_COUNT_MAX + 1)],
  ])("a bitmap of 100 blocks fails an assertion when it is given %s", (_name, act) => {
    expect(() => act(new BlockBitmap(100))).toThrow(AssertionFailure);
  });
});

describe("wire form of a block-bitmap", () => {
  it("a bitmap's wire form has exactly these octets", () => {
    const bitmap = new BlockBitmap(4 * CHUNK_BLOCKS);
    expect([...bitmap.encode()]).toEqual([]);
    bitmap.addRange(CHUNK_BLOCKS, 2 * CHUNK_BLOCKS);
    bitmap.add(3 * CHUNK_BLOCKS);
    bitmap.addRange(3 * CHUNK_BLOCKS + 2, 200);
    const fullChunks = [/* skip 1 chunk, kind 0 */ 4, /* 2 chunks */ 1];
    const runs = [
      /* skip 0, kind 1 */ 1, /* 2 runs */ 1, /* at 0 */ 0, /* 1 block */ 0, /* gap 1 */ 0, 0xc7, 1,
    ];
    expect([...bitmap.encode()]).toEqual([...fullChunks, ...runs]);
  });

  it("a chunk is encoded as bits where its runs would take more octets", () => {
    const bitmap = new BlockBitmap(19);
    for (let block = 0; block < 19; block += 3) bitmap.add(block);
    expect([...bitmap.encode()]).toEqual([/* kind 2 */ 2, 0b0100_1001, 0b1001_0010, 0b100]);
  });

  it("for scattered blocks, the wire form is at most 16 octets longer than the plain bits", () => {
    const bitmap = new BlockBitmap(BLOCK_COUNT);
    for (let block = 0; block < BLOCK_COUNT; block += 2) bitmap.add(block);
    expect(bitmap.encode().length).toBeLessThan(BLOCK_COUNT / 8 + 16);
  });

  it.each<[string, number[], ProtocolError["code"]]>([
    ["an unknown kind of chunk", [3], "PROTOCOL_BAD_FIELD"],
    ["a chunk beyond the end", [16, 0], "PROTOCOL_BAD_FIELD"],
    ["full chunks beyond the end", [4, 3], "PROTOCOL_BAD_FIELD"],
    ["full chunks split in two", [0, 0, 0, 0], "PROTOCOL_BAD_FIELD"],
    ["a run over the end of its chunk", [1, 0, 0, 0x80, 0x80, 0x02], "PROTOCOL_BAD_FIELD"],
    ["a full chunk as a run", [1, 0, 0, 0xff, 0xff, 0x01], "PROTOCOL_BAD_FIELD"],
    ["a varint that could be shorter", [0x81, 0x00, 0, 0, 0], "PROTOCOL_BAD_FIELD"],
    ["a varint without an end", Array(9).fill(0x80), "PROTOCOL_BAD_FIELD"],
    ["fewer runs than announced", [1, 1, 0, 0], "PROTOCOL_FRAME_TRUNCATED"],
    ["fewer bits than announced", [2, 1, 1], "PROTOCOL_FRAME_TRUNCATED"],
    ["bits where runs would be shorter", [2, 1, ...Array(4095).fill(0)], "PROTOCOL_BAD_FIELD"],
    ["a chunk of bits that are all 0", [2, ...Array(4096).fill(0)], "PROTOCOL_BAD_FIELD"],
    ["a chunk of bits that are all 1", [2, ...Array(4096).fill(255)], "PROTOCOL_BAD_FIELD"],
  ])("decoding a bitmap is refused with %s", (_name, raw, code) => {
    let caught: unknown;
    try {
      BlockBitmap.decode(Uint8Array.from(raw), 4 * CHUNK_BLOCKS);
    } catch (error) {
      caught = error;
    }
    expect(caught).toBeInstanceOf(ProtocolError);
    expect((caught as ProtocolError).code).toBe(code);
  });

  it("decoding a bitmap is refused with bits beyond the last block", () => {
    expect(() => BlockBitmap.decode(Uint8Array.of(2, 0b0100_1001, 0b1001_0010, 0b1100), 19)).toThrow(
      /beyond the last block/,
    );
  });

  it("decoding a bitmap is refused with runs where bits would be shorter", () => {
    expect(() => BlockBitmap.decode(Uint8Array.of(1, 1, 0, 0, 3, 0), 19)).toThrow(
      /as ranges where bits are shorter/,
    );
  });

  it("decoding a bitmap is refused once it takes more memory than the receiver allows", () => {
    const blockCount = 100 * CHUNK_BLOCKS;
    const sparse = new BlockBitmap(blockCount);
    for (let block = 0; block < blockCount; block += CHUNK_BLOCKS) sparse.add(block);
    const encoded = sparse.encode();
    expect(encoded.length).toBeLessThan(500);
    const { allocatedBytes } = sparse;
    expect(BlockBitmap.decode(encoded, blockCount, allocatedBytes).equals(sparse)).toBe(true);
    expect(() => BlockBitmap.decode(encoded, blockCount, allocatedBytes - 1)).toThrow(ProtocolError);
    expect(() => BlockBitmap.decode(Uint8Array.of(), BLOCK_COUNT_MAX, 1 << 10)).toThrow(ProtocolError);
  });

  it("each bitmap has only one wire form: octets that decode are encoded to the same octets again", async () => {
    const segment = fc.oneof(
      fc.uint8Array({ maxLength: 12 }),
      fc
        .tuple(fc.constantFrom(1, 5), fc.uint8Array({ maxLength: 30 }))
        .map(([head, body]) => [head, ...body]),
      fc.constantFrom([0, 0], [4, 1], [1, 0, 0, 0], [1, 1, 7, 2, 0, 4], [2, 0x55, 0xaa, 0x55, 0xaa, 0x55, 1]),
    );
    let decoded = 0;
    await fc.assert(
      fc.property(
        fc.array(segment, { maxLength: 4 }),
        fc.constantFrom(43, BLOCK_COUNT),
        (segments, blockCount) => {
          const bytes = Uint8Array.from(segments.flatMap((raw) => [...raw]));
          let bitmap: BlockBitmap;
          try {
            bitmap = BlockBitmap.decode(bytes, blockCount);
          } catch (error) {
            expect(error).toBeInstanceOf(ProtocolError);
            return;
          }
          decoded += 1;
          expect(bitmap.encode()).toEqual(bytes);
          // A clone does not keep the octets that were decoded. It must encode its blocks to the same octets.
          expect(bitmap.clone().encode()).toEqual(bytes);
        },
      ),
      { numRuns: 5000 },
    );
    expect(decoded).toBeGreaterThan(100);
  });

  it("decoding a full bitmap of the largest vbd takes less than 2 MiB of memory", () => {
    const bitmap = BlockBitmap.decode(BlockBitmap.full(BLOCK_COUNT_MAX).encode(), BLOCK_COUNT_MAX);
    expect([bitmap.population, bitmap.allocatedBytes < 2 << 20]).toEqual([BLOCK_COUNT_MAX, true]);
  });
});
