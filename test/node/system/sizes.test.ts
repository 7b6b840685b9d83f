import { expect, test } from "vitest";
import { explainSize, formatSize, parseSize, unitWarning } from "../../../node/system/sizes.ts";
import * as fc from "../../properties.ts";

test.each([
  ["0", 0],
  ["65536", 65_536],
  ["512k", 512 << 10],
  ["512K", 512 << 10],
  ["64MiB", 64 << 20],
  ["64 mib", 64 << 20],
  ["4GiB", 4 * 2 ** 30],
  ["4G", 4 * 2 ** 30],
  ["1.5GiB", 1.5 * 2 ** 30],
  ["2TiB", 2 * 2 ** 40],
  ["10MB", 10_000_000],
  ["12B", 12],
  ["1.2GiB", 1_288_490_189],
  ["8.3GB", 8_300_000_000],
  ["16.1kB", 16_100],
  ["1gb", 1_000_000_000],
  ["1g", 2 ** 30],
])("%s is parsed as a size", (text, sizeBytes) => {
  expect(parseSize(text)).toBe(sizeBytes);
});

test.each([
  "",
  "MiB",
  "-1",
  "1.5",
  "0.3k",
  "1e3",
  "0x10",
  "4XiB",
  "4 G B",
  "9999999999TiB",
  "1,5G",
  "Infinity",
  "1..2k",
  "constructor",
])("%j is refused as a size", (text) => {
  expect(parseSize(text)).toBeUndefined();
});

test.each([
  ["1,5G", '"1,5G" has a comma: write 1.5G'],
  ["1,024MiB", '"1,024MiB" has a comma: write 1024MiB or 1.024MiB'],
  ["100Mbit", '"100Mbit" counts bits, and a size counts bytes: 100Mbit are 12.5MB'],
  ["much", undefined],
])("the explanation of the wrong size %s is: %s", (text, said) => {
  expect(explainSize(text)).toBe(said);
});

test("a small size without a unit is questioned, and no other one", () => {
  const options = { leastBytes: 1 << 20, unit: "MiB" };
  expect(unitWarning("512", options)).toBe('"512" without a unit is 512 bytes: did you mean 512MiB?');
  for (const text of ["0", "1048576", "512B", "512k", "much"])
    expect(unitWarning(text, options), text).toBeUndefined();
});

test("a size is shown with the largest suitable unit", () => {
  const sizes = [0, 1, 1023, 1024, 64 << 20, 1.5 * 2 ** 30, 2 ** 20 - 1, 2 ** 40 * 4096];
  expect(sizes.map(formatSize)).toEqual(["0B", "1B", "1023B", "1KiB", "64MiB", "1.5GiB", "1MiB", "4096TiB"]);
});

test("a shown size differs from the exact one by at most 5 %", async () => {
  await fc.assert(
    fc.property(fc.integer({ min: 0, max: 2 ** 50 }), (sizeBytes) => {
      const text = formatSize(sizeBytes);
      // `parseSize` refuses a size such as 1.1KiB, which is not a whole number of bytes. So read the number and the
      // unit separately.
      const [number, unit] = [Number.parseFloat(text), text.replace(/[\d.]+/, "")];
      const read = number * parseSize(`1${unit}`)!;
      expect(Math.abs(read - sizeBytes)).toBeLessThanOrEqual(sizeBytes * 0.05);
    }),
  );
});
