import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { sectorsTaken } from "../../../storage/files/device-number.ts";

/** Stands for a device's folder in sysfs. */
let folder: string;
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-sysfs-"));
  mkdirSync(join(folder, "queue"));
  writeFileSync(join(folder, "queue", "iostats"), "0\n");
  writeFileSync(join(folder, "stat"), "  33 0 264 132 1 0 8 176 0 308 308 0 0 0 0 0 0\n");
});
afterEach(() => rmSync(folder, { recursive: true }));

test("a logical volume's writes are counted on kernels whose device mapper ignores `iostats`", () => {
  mkdirSync(join(folder, "dm"));
  expect(sectorsTaken(folder, "6.1.0-50-amd64")).toBe(8);
  expect(sectorsTaken(folder, "5.10.0-32-amd64")).toBe(8);
  expect(sectorsTaken(folder, "6.5.0")).toBeUndefined();
  expect(sectorsTaken(folder, "6.12.43+deb13-amd64")).toBeUndefined();
});

test("a kernel of Red Hat may obey `iostats`, whatever its version", () => {
  mkdirSync(join(folder, "dm"));
  expect(sectorsTaken(folder, "5.14.0-427.13.1.el9_4.x86_64")).toBeUndefined();
});

test("a multipath device's writes are not counted if its `iostats` is 0", () => {
  mkdirSync(join(folder, "dm"));
  writeFileSync(join(folder, "queue", "scheduler"), "[none] mq-deadline\n");
  expect(sectorsTaken(folder, "6.1.0-50-amd64")).toBeUndefined();
  writeFileSync(join(folder, "queue", "scheduler"), "none\n");
  expect(sectorsTaken(folder, "6.1.0-50-amd64")).toBe(8);
});

test("another disk's writes are not counted if its `iostats` is 0", () => {
  expect(sectorsTaken(folder, "6.1.0-50-amd64")).toBeUndefined();
  writeFileSync(join(folder, "queue", "iostats"), "1\n");
  expect(sectorsTaken(folder, "6.1.0-50-amd64")).toBe(8);
});
