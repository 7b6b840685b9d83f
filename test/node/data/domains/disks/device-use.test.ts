import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { expect, test } from "vitest";
import { xenDomainOn } from "../../../../../node/data/domains/disks/device-use.ts";

test("a device is recognised as the disk of a Xen domain by its number, which Xen writes in hexadecimal", () => {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-xen-disks-"));
  const put = (name: string, file: string, text: string): string => {
    mkdirSync(join(folder, name), { recursive: true });
    writeFileSync(join(folder, name, file), text);
    return join(folder, name);
  };
  put("disks/vbd-1-51712", "physical_device", "fd:1a\n");
  put("disks/vbd-1-51712", "mode", "w\n");
  put("disks/vbd-2-51712", "physical_device", "fd:2\n");
  put("disks/vbd-2-51712", "mode", "r\n");
  put("disks/vif-1-0", "handle", "0\n");
  expect(xenDomainOn(put("dm-26", "dev", "253:26\n"), join(folder, "disks"))).toBe(1);
  expect(xenDomainOn(put("dm-1", "dev", "253:1\n"), join(folder, "disks"))).toBeUndefined();
  // Several domains may read the same disk.
  expect(xenDomainOn(put("dm-2", "dev", "253:2\n"), join(folder, "disks"))).toBeUndefined();
  expect(xenDomainOn(join(folder, "dm-26"), join(folder, "none"))).toBeUndefined();
  rmSync(folder, { recursive: true });
});
