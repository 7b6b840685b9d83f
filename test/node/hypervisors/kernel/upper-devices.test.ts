import { mkdirSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { uppersOf } from "../../../../node/hypervisors/kernel/upper-devices.ts";

/** Stands for `/sys/block`. */
let folder: string;
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-sysfs-"));
});
afterEach(() => rmSync(folder, { recursive: true }));

function put(path: string, text: string): void {
  mkdirSync(dirname(join(folder, path)), { recursive: true });
  writeFileSync(join(folder, path), text);
}

/** Makes a device of the device mapper that is made of `lower`. */
function putMapped(
  device: string,
  { name, uuid, lower }: { name: string; uuid: string; lower: string },
): void {
  put(`${device}/dm/name`, `${name}\n`);
  put(`${device}/dm/uuid`, `${uuid}\n`);
  mkdirSync(join(folder, lower, "holders"), { recursive: true });
  symlinkSync(join(folder, device), join(folder, lower, "holders", device));
}

const namesAbove = (device: string): string[] => uppersOf(join(folder, device)).map(({ name }) => name);

test("the devices above a disk are found at every level, each before those that are made of it", () => {
  putMapped("dm-0", { name: "group-pool", uuid: "LVM-1", lower: "sda" });
  putMapped("dm-1", { name: "group-volume", uuid: "LVM-2", lower: "dm-0" });
  put("md0/dev", "9:0\n");
  symlinkSync(join(folder, "md0"), join(folder, "sda", "holders", "md0"));
  expect(namesAbove("sda")).toEqual(["group-pool", "group-volume", "md0"]);
  expect(uppersOf(join(folder, "sda")).map(({ isMapped }) => isMapped)).toEqual([true, true, false]);
  expect(uppersOf(join(folder, "sda"), (name) => name === "group-pool")).toHaveLength(1);
  expect(namesAbove("dm-1")).toEqual([]);
});

test("partitions are recognised, whether the kernel or kpartx has made them", () => {
  put("sda/sda1/partition", "1\n");
  put("sda/queue/iostats", "1\n");
  putMapped("dm-0", { name: "disk-part1", uuid: "part1-mpath-1", lower: "dm-1" });
  for (const [device, name] of [
    ["sda", "sda1"],
    ["dm-1", "disk-part1"],
  ] as const) {
    expect(uppersOf(join(folder, device))).toMatchObject([{ name, isPartition: true }]);
  }
});

test("if another device is made of the whole disk, its partitions are left out", () => {
  put("sda/sda1/partition", "1\n");
  putMapped("dm-0", { name: "disk", uuid: "mpath-1", lower: "sda" });
  expect(namesAbove("sda")).toEqual(["disk"]);
});
