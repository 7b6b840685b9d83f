import { expect, test } from "vitest";
import { bandwidth, duration, integer, size } from "../../../node/cli/arguments.ts";

const MIB = 1 << 20;

test.each<[text: string, rules: object[]]>([
  ["50MBps", [{ bytesPerSecond: 50e6 }]],
  ["50MiBps", [{ bytesPerSecond: 50 * MIB }]],
  ["50 MB/s ", [{ bytesPerSecond: 50e6 }]],
  ["5MiB/sec", [{ bytesPerSecond: 5 * MIB }]],
  ["5MiB@0-24", [{ bytesPerSecond: 5 * MIB }]],
  [
    "5MiB@8:00–18:00, 50MiB",
    [{ bytesPerSecond: 5 * MIB, hours: { from: 8, to: 18 } }, { bytesPerSecond: 50 * MIB }],
  ],
  ["5MiB@18-24", [{ bytesPerSecond: 5 * MIB, hours: { from: 18, to: 0 } }]],
])("the limit %s is taken as it is meant", (text, rules) => {
  expect(bandwidth(text)).toEqual(rules);
});

test.each([
  ["1,5MiB", "write 1.5MiB"],
  ["50MiB,1,5MiB", "write 1.5MiB"],
  ["1,500MiB", "write 1500MiB or 1.500MiB"],
  ["50Mbps", "counts bits"],
  ["5MiB@8-8", "Hours are written as"],
  ["5MiB@0-24@3", "Hours are written as"],
])("the limit %s is refused, and the error says what to write", (text, said) => {
  expect(() => bandwidth(text)).toThrow(said);
});

test.each([
  ["90s", 90_000],
  ["7d ", 604_800_000],
  ["24 H", 86_400_000],
  ["30 min", 1_800_000],
  ["1,5h", 5_400_000],
  ["2 days", 172_800_000],
  ["1 week", 604_800_000],
])("the duration %s is read", (text, ms) => {
  expect(duration(text)).toBe(ms);
});

test.each(["", "7", "7 years", "h", "-1h", "1h30"])("%j is refused as a duration", (text) => {
  expect(() => duration(text)).toThrow("such as 90s, 30m, 24h or 7d");
});

test("numbers and sizes may have blanks around them", () => {
  expect([integer({ min: 1 })(" 10 "), size(" 64 MiB ")]).toEqual([10, 64 * MIB]);
  expect(() => integer({ min: 1 })("1 0")).toThrow("whole number");
});
