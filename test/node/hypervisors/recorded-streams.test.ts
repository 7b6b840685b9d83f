/**
 * Tests that recorded streams of hypervisors are understood, and that they arrive octet for octet at a host that has kept a
 * part of the guest's memory.
 */

import { closeSync, mkdtempSync, openSync, rmSync, writeSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, describe, expect, it } from "vitest";
import type { ExtentFinder } from "../../../node/hypervisors/memory-extents.ts";
import { QemuExtents } from "../../../node/hypervisors/qemu/stream-extents.ts";
import { FrameReader, frameHead, PageFrames } from "../../../node/hypervisors/stream-frames.ts";
import { XenExtents } from "../../../node/hypervisors/xen/stream-extents.ts";
import { XlStreamReader } from "../../../node/hypervisors/xen/xl-stream.ts";
import { encrypted, packLong, send } from "../data/migration/memory-way.ts";
import { contentsOf, PAGE_BYTES, recordedQemuStream, recordedXlStream } from "./recorded-streams.ts";

/** The figures that make-recorded-stream.ts printed when it made each stream. */
const XL = [
  { version: "4.17", passes: 3, pages: 29_078 },
  { version: "4.20", passes: 3, pages: 29_116 },
];
const PIPE_BYTES = 64 << 10;
const folder = mkdtempSync(join(tmpdir(), "sojourn-recorded-"));
afterAll(() => rmSync(folder, { recursive: true }));

type Reader = { push(piece: Uint8Array): unknown; readonly begunPageBytes: number };

function* cut(stream: Buffer, size: number): Generator<Buffer> {
  for (let from = 0; from < stream.length; from += size) yield stream.subarray(from, from + size);
}

/** Puts a stream into frames, as the adapters do. */
function framesOf(stream: Buffer, reader: Reader, size = PIPE_BYTES): Buffer[] {
  const frames = new PageFrames();
  const framed = [...cut(stream, size)].map((piece) => {
    reader.push(piece);
    return frames.take(piece, reader.begunPageBytes) ?? Buffer.alloc(0);
  });
  return [...framed, frameHead("whole")];
}

describe.each(XL)("a recorded stream of xl $version", ({ version, passes, pages }) => {
  const stream = recordedXlStream(version);

  it.each([1000, PAGE_BYTES, PIPE_BYTES, 1_000_003])("is read to its end in pieces of %i bytes", (size) => {
    const reader = new XlStreamReader();
    for (const piece of cut(stream.subarray(0, -1), size)) reader.push(piece);
    expect(reader.isWhole).toBe(false);
    reader.push(stream.subarray(-1));
    expect(reader.isWhole).toBe(true);
    expect(reader.progress.pass).toBe(passes);
    const { text, end } = reader.config!;
    expect(JSON.parse(text.replace(/\0$/, ""))).toMatchObject({ c_info: { type: "pvh" } });
    expect(end).toBe(stream.indexOf("LibxlFmt"));
  });

  it.each([10_007, PIPE_BYTES, 1_000_003])("has each page found, in frames of pieces of %i bytes", (size) => {
    const frames = framesOf(stream, new XlStreamReader(), size);
    const finder = new XenExtents();
    let [found, pass, before] = [0, 0, Number.POSITIVE_INFINITY];
    let [framedBytes, wrong] = [0, 0];
    for (const frame of frames) {
      for (const { offset, length, address } of finder.push(frame)) {
        if (address <= before) pass += 1;
        before = address;
        found += 1;
        const contents = frame.subarray(offset - framedBytes, offset - framedBytes + length);
        if (!contents.equals(contentsOf(address / PAGE_BYTES, pass))) wrong += 1;
      }
      framedBytes += frame.length;
    }
    expect({ found, pass, wrong }).toEqual({ found: pages, pass: passes, wrong: 0 });
  });
});

describe("at a host that has kept a part of the guest's memory", () => {
  it.each<{ name: string; stream: Buffer; reader: Reader; finders: ExtentFinder[] }>([
    ...["7", "10"].map((version) => ({
      name: `QEMU ${version}`,
      stream: recordedQemuStream(version),
      reader: new QemuExtents({ isFramed: false }),
      finders: [new QemuExtents(), new QemuExtents()],
    })),
    ...XL.map(({ version }) => ({
      name: `xl ${version}`,
      stream: recordedXlStream(version),
      reader: new XlStreamReader(),
      finders: [new XenExtents(), new XenExtents()],
    })),
  ])("the recorded stream of $name arrives octet for octet", async ({ name, stream, reader, finders }) => {
    const frames = framesOf(stream, reader);
    const file = join(folder, name);
    const keptPages = keep(frames, file, finders[0]!);
    const { arrived, pagesLeftOut } = await send(frames, file, {
      finder: finders[1]!,
      keptPages,
      pack: packLong,
    });
    const parts = [...new FrameReader().push(arrived)];
    expect(parts.pop()).toEqual({ type: "whole" });
    const data = parts.map((part) => (part.type === "data" ? part.data : Buffer.alloc(0)));
    expect(Buffer.concat(data).equals(stream)).toBe(true);
    expect(pagesLeftOut).toBe(keptPages);
  });
});

/**
 * Writes the first pass over the guest's memory to a file, without every eighth page. Returns how many pages are in the
 * file.
 */
function keep(frames: readonly Buffer[], file: string, finder: ExtentFinder): number {
  const extents = frames
    .flatMap((frame) => finder.push(frame))
    .filter(({ address }) => (address / PAGE_BYTES) % 8 !== 0);
  const whole = Buffer.concat(frames);
  const descriptor = openSync(file, "w");
  for (const { offset, length, address } of extents.toReversed())
    writeSync(descriptor, encrypted(whole.subarray(offset, offset + length), address), 0, length, address);
  closeSync(descriptor);
  return new Set(extents.map(({ address }) => address)).size;
}
