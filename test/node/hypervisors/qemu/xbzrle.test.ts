/** Tests which QEMU gets a cache of pages, and how its speed is measured. */

import { expect, test } from "vitest";
import { hasMemoryLimit } from "../../../../node/hypervisors/libvirt/outgoing-memory.ts";
import { ComparingRate, cacheBytesOf } from "../../../../node/hypervisors/qemu/xbzrle.ts";

const MIB = 1 << 20;

test("the cache is a power of two within the allowance, and only for QEMU 8.2 or later", () => {
  expect(cacheBytesOf({ major: 8, minor: 2 }, 768 * MIB)).toBe(512 * MIB);
  expect(cacheBytesOf({ major: 10, minor: 0 }, 4096 * MIB)).toBe(4096 * MIB);
  expect(cacheBytesOf({ major: 10, minor: 0 }, 0)).toBe(0);
  expect(cacheBytesOf({ major: 8, minor: 1 }, 768 * MIB)).toBe(0);
});

test("only a hard limit keeps a libvirt VM from having a cache", () => {
  const withTuning = (name: string) =>
    `<domain><memtune><${name} unit='KiB'>1048576</${name}></memtune></domain>`;
  expect(["hard_limit", "soft_limit"].map((name) => hasMemoryLimit(withTuning(name)))).toEqual([true, false]);
});

test("the changes of a page count as the whole page, and a calm moment does not lower the rate", () => {
  const rate = new ComparingRate();
  const after = (ms: number, transferred: number, pages: number, bytes: number) =>
    rate.measure({ "total-time": ms, ram: { transferred } as never, "xbzrle-cache": { pages, bytes } });
  expect(after(1000, 100 * MIB, 0, 0)).toBeUndefined();
  expect(after(2000, 200 * MIB, 0, 0)).toBeUndefined();
  expect(after(2099, 201 * MIB, 25_600, MIB)).toBe(1000 * MIB);
  expect(after(3000, 201 * MIB + 20, 25_601, MIB + 20)).toBe(1000 * MIB);
  expect(after(4000, 300 * MIB, 25_601, MIB + 20)).toBeUndefined();
});
