import { mkdirSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { afterAll, expect, it } from "vitest";
import { diskIdOf } from "../../../storage/files/disk-id.ts";

const sysfs = mkdtempSync(join(tmpdir(), "sojourn-sysfs-"));
afterAll(() => rmSync(sysfs, { recursive: true }));

/** Writes a device's files as the kernel has them, and returns its folder by the symbolic link that users of sysfs take. */
function device(number: string, path: string, files: Record<string, string>): string {
  for (const [name, text] of Object.entries(files)) {
    mkdirSync(dirname(join(sysfs, path, name)), { recursive: true });
    writeFileSync(join(sysfs, path, name), `${text}\n`);
  }
  symlinkSync(join(sysfs, path), join(sysfs, number));
  return join(sysfs, number);
}

it("two paths to one disk have the same id, and so have their partitions that begin at the same sector", () => {
  const name = { "device/wwid": "naa.600508b1001c5e757c79ba52c727a91f" };
  const [one, two] = [device("8:0", "host0/sda", name), device("8:16", "host1/sdb", name)];
  expect(diskIdOf(one)).toBe("naa.600508b1001c5e757c79ba52c727a91f");
  expect(diskIdOf(two)).toBe(diskIdOf(one));
  const first = device("8:1", "host0/sda/sda1", { partition: "1", start: "2048" });
  expect(diskIdOf(first)).not.toBe(diskIdOf(one));
  expect(diskIdOf(device("8:17", "host1/sdb/sdb1", { partition: "1", start: "2048" }))).toBe(diskIdOf(first));
  expect(diskIdOf(device("8:18", "host1/sdb/sdb2", { partition: "2", start: "4096" }))).not.toBe(
    diskIdOf(first),
  );
});

it("an NVMe disk's name is in its own folder", () => {
  expect(diskIdOf(device("259:0", "nvme0n1", { wwid: "eui.0025385b71b01e2a" }))).toBe("eui.0025385b71b01e2a");
});

it("the name of a Fibre Channel disk counts, although it has zeroes where others have the vendor's number", () => {
  const name = { "device/wwid": "naa.2000000c50a1b2c3" };
  expect(diskIdOf(device("8:64", "sde", name))).toBe("naa.2000000c50a1b2c3");
});

it("a disk without a worldwide name, or with one that other disks may share, has no id", () => {
  expect(diskIdOf(device("7:0", "loop0", { "queue/iostats": "1" }))).toBeUndefined();
  expect(diskIdOf(device("8:32", "sdc", { "device/wwid": "t10.ATA     QEMU HARDDISK" }))).toBeUndefined();
  const numbered = { "device/wwid": "naa.60000000000000000e00000000010001" };
  expect(diskIdOf(device("8:48", "sdd", numbered))).toBeUndefined();
});
