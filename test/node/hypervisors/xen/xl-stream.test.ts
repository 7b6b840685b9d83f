import { describe, expect, it } from "vitest";
import { XlStreamReader } from "../../../../node/hypervisors/xen/xl-stream.ts";
import { xlStream } from "./xl-streams.ts";

const STREAM = xlStream({
  passes: [
    [
      [0, 1, 2],
      [3, 4, 7],
    ],
    [[1, 5]],
    [[1]],
  ],
  config: '{"c_info":{"name":"web"}}',
});

describe("when a stream of `xl migrate` is read", () => {
  it.each([1, 7, 64, 4096, STREAM.length])(
    "an xl stream is read to its end in pieces of %i bytes",
    (size) => {
      const reader = new XlStreamReader();
      for (let at = 0; at < STREAM.length; at += size) {
        expect(reader.isWhole).toBe(false);
        reader.push(STREAM.subarray(at, at + size));
      }
      expect(reader.isWhole).toBe(true);
      expect(reader.progress).toEqual({ pass: 3, nextPage: 2 });
      expect(reader.config?.text.replace(/\0$/, "")).toBe('{"c_info":{"name":"web"}}');
      expect(reader.config?.end).toBe(STREAM.indexOf("LibxlFmt"));
    },
  );

  it("an xl stream tells how far its first pass over the memory is", () => {
    const first = xlStream({
      passes: [
        [
          [0, 1, 2],
          [3, 4, 7],
        ],
      ],
    });
    const reader = new XlStreamReader();
    const seen: string[] = [];
    for (const byte of first) {
      reader.push(Buffer.from([byte]));
      const { pass, nextPage } = reader.progress;
      if (seen.at(-1) !== `${pass}:${nextPage}`) seen.push(`${pass}:${nextPage}`);
    }
    expect(seen).toEqual(["0:0", "1:3", "1:8"]);
  });

  it("an xl stream is not complete one byte before its end", () => {
    const reader = new XlStreamReader();
    reader.push(STREAM.subarray(0, -1));
    expect(reader.isWhole).toBe(false);
  });

  it("an xl stream that goes on after its end is refused", () => {
    const reader = new XlStreamReader();
    reader.push(STREAM);
    expect(() => reader.push(Buffer.from([0]))).toThrow(/more data follows the end/);
  });

  it.each([
    ["of another program", Buffer.alloc(100, 0x5a), /not a migration stream of xl/],
    ["with a configuration of 2 GiB", withLength(44, 0x7fffffff), /configuration has an invalid length/],
    ["without libxl's header", withLength(48 + 4 + 26, 0), /libxl's header/],
  ])("a memory stream %s is refused", (_what, bytes, reason) => {
    const reader = new XlStreamReader();
    expect(() => reader.push(bytes)).toThrow(reason);
  });

  it.each([0, 2000, 2 ** 32 - 1])("an xl stream with %i pages in a record for three is refused", (count) => {
    const bytes = Buffer.from(STREAM);
    bytes.writeUInt32LE(count, bytes.indexOf(Buffer.from([3, 0, 0, 0, 0, 0, 0, 0, 3])));
    expect(() => new XlStreamReader().push(bytes)).toThrow(/pages do not fit a record of/);
  });

  it("an xl stream tells its passes apart, even if a later one begins behind the start of the one before", () => {
    const reader = new XlStreamReader();
    reader.push(xlStream({ passes: [[[0, 1, 2, 3]], [[1, 100]], [[50]], [[51]]] }));
    expect(reader.progress).toEqual({ pass: 3, nextPage: 52 });
  });

  it("an xl stream with a record above libxc's limit is refused", () => {
    const bytes = Buffer.from(STREAM);
    const at = bytes.indexOf("LibxlFmt") + 16;
    bytes.writeUInt32LE(0x7fffffff, at + 4);
    expect(() => new XlStreamReader().push(bytes)).toThrow(/a record has an invalid length/);
  });
});

describe("when an xl stream names pages that do not exist", () => {
  // Pages from 100 on do not exist, except for 900. Page 500 has no contents, but the receiver has to allocate it.
  const typeOf = (page: number) => (page < 100 || page === 900 ? 0 : page === 500 ? 0xe : 0xf);
  const passes = [[[0, 1], [2, 100], [101, 102], [499, 500], [501], [899, 900]], [[1]], [[101]]];
  const needed = (stream: Buffer, size: number) => {
    const reader = new XlStreamReader();
    const parts = [];
    for (let at = 0; at < stream.length; at += size)
      parts.push(...reader.push(stream.subarray(at, at + size)));
    return Buffer.concat(parts);
  };

  it.each([1, 7, 64, 4096, 1 << 20])(
    "only records without any page are left out, in pieces of %i bytes",
    (size) => {
      const without = xlStream({
        passes: [
          [
            [0, 1],
            [2, 100],
            [499, 500],
            [899, 900],
          ],
          [[1]],
        ],
        typeOf,
      });
      expect(needed(xlStream({ passes, typeOf }), size).equals(without)).toBe(true);
    },
  );

  it("a PV domain's stream stays whole", () => {
    const stream = xlStream({ passes, typeOf, isPv: true });
    expect(needed(stream, 4096).equals(stream)).toBe(true);
  });
});

function withLength(at: number, value: number): Buffer {
  const bytes = Buffer.from(STREAM);
  bytes.writeUInt32LE(value, at);
  return bytes;
}
