/** Tests that the guest's memory is found in the streams of QEMU and xl. */

import { expect, it } from "vitest";
import type { ExtentFinder } from "../../../node/hypervisors/memory-extents.ts";
import { QemuExtents } from "../../../node/hypervisors/qemu/stream-extents.ts";
import { frameHead } from "../../../node/hypervisors/stream-frames.ts";
import { XenExtents } from "../../../node/hypervisors/xen/stream-extents.ts";
import { SEED, seeded } from "../../seeded.ts";
import { dataFrame } from "./data-frame.ts";
import { qemuStreamOf } from "./qemu/made-stream.ts";
import { recordedQemuStream } from "./recorded-streams.ts";
import { xlStream } from "./xen/xl-streams.ts";

console.info(`stream-extents.test: SEED=${SEED}`);
const MEMORY_BYTES = 2 << 20;
const PAGE = 4096;
const FILLED_FROM = 0x10000;
const FILLED_BYTES = 12 * PAGE;
/** QEMU's flags of a page with contents, at the end of its address. */
const PAGE_FLAGS = 0x28;

/**
 * Returns the memory that is found in the stream. It comes in frames and pieces of random lengths, and for the second time
 * after it was broken off, as after a thaw.
 */
function memoryIn(finder: ExtentFinder, recorded: Buffer, random: () => number): Buffer {
  const frames: Buffer[] = [];
  for (const stream of [recorded.subarray(0, random() * recorded.length), recorded]) {
    for (let from = 0; from < stream.length; ) {
      const length = 1 + Math.floor(random() * 20_000);
      frames.push(dataFrame(stream.subarray(from, from + length)));
      from += length;
    }
    frames.push(frameHead("again"));
  }
  const whole = Buffer.concat(frames);
  const memory = Buffer.alloc(MEMORY_BYTES);
  for (let from = 0; from < whole.length; ) {
    const piece = whole.subarray(from, from + 1 + Math.floor(random() * 30_000));
    for (const { offset, length, address } of finder.push(piece)) {
      whole.copy(memory, address, offset, offset + length);
    }
    from += piece.length;
  }
  return memory;
}

it.each(["7", "10"])("all memory is found in a stream of QEMU %s, whatever frames it comes in", (version) => {
  const random = seeded(SEED);
  const recorded = recordedQemuStream(version);
  const first = recorded.indexOf(Buffer.from([0, 1, 0, PAGE_FLAGS])) + 4;
  const wanted = Buffer.alloc(MEMORY_BYTES);
  // The pages follow one another, each after the 8 bytes of its address and flags.
  for (let page = 0; page < FILLED_BYTES / PAGE; page++) {
    recorded.copy(
      wanted,
      FILLED_FROM + page * PAGE,
      first + page * (PAGE + 8),
      first + page * (PAGE + 8) + PAGE,
    );
  }
  for (let run = 0; run < 20; run++) {
    expect(memoryIn(new QemuExtents(), recorded, random).equals(wanted)).toBe(true);
  }
});

it("the whole pages between QEMU's changes of pages are found", () => {
  const random = seeded(SEED);
  const pages = Array.from({ length: 200 }, (_, number) => ({
    number,
    page: Buffer.alloc(number % 3 === 1 ? PAGE : 1 + Math.floor(random() * 600), number),
  }));
  const wanted = Buffer.alloc(MEMORY_BYTES);
  for (const { number, page } of pages) if (page.length === PAGE) page.copy(wanted, number * PAGE);
  for (let run = 0; run < 20; run++) {
    expect(memoryIn(new QemuExtents(), qemuStreamOf(pages), random).equals(wanted)).toBe(true);
  }
});

it("all pages with contents are found in a stream of xl, whatever frames it comes in", () => {
  const random = seeded(SEED);
  // Every second page of a record has no contents.
  const stream = xlStream({
    passes: [
      [
        [3, 4, 5],
        [100, 101],
      ],
      [[4, 200, 300]],
    ],
  });
  const wanted = Buffer.alloc(MEMORY_BYTES);
  for (const page of [3, 5, 100, 4, 300]) wanted.fill(0x5a, page * PAGE, (page + 1) * PAGE);
  for (let run = 0; run < 20; run++) {
    expect(memoryIn(new XenExtents(), stream, random).equals(wanted)).toBe(true);
  }
});

it("nothing is found in a stream of another format", () => {
  const random = seeded(SEED);
  const noise = Buffer.from(Array.from({ length: 100_000 }, () => random() * 256));
  for (const finder of [new QemuExtents(), new XenExtents()]) {
    expect(memoryIn(finder, noise, random).every((byte) => byte === 0)).toBe(true);
  }
});
