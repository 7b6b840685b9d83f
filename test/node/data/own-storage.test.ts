/** A VM leaves a disk that the operator has provided, and comes back to it. */

import { closeSync, mkdtempSync, openSync, readFileSync, rmSync, writeFileSync, writeSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, expect, test } from "vitest";
import { occupiedBytes } from "../../../storage/files/path-size.ts";
import { hasLoopDevices, loopDeviceOn } from "../../loop-devices.ts";
import { startHosts } from "./data-hosts.ts";

const SIZE = 16 << 20;
const folder = mkdtempSync(join(tmpdir(), "sojourn-storage-"));
afterAll(() => rmSync(folder, { recursive: true }));

function fullFile(name: string): string {
  writeFileSync(join(folder, name), Buffer.alloc(SIZE, 1));
  return join(folder, name);
}

test("a preallocated file keeps its space, although the VM has zeroed blocks while it was away", async () => {
  const { alpha, beta } = await startHosts();
  const path = fullFile("reserved.raw");
  const id = await alpha.create({ vbds: [{ name: "root", path }] });
  await alpha.migrate(id, beta);
  await beta.write(id, { block: 256, byte: 0, count: 512 });
  await beta.migrate(id, alpha);
  expect(readFileSync(path).equals(Buffer.alloc(SIZE, 1).fill(0, 1 << 20, 3 << 20))).toBe(true);
  expect(occupiedBytes(path)).toBeGreaterThanOrEqual(SIZE);
});

test.skipIf(!hasLoopDevices()).each([false, true])(
  "the way back compares a device only if it was changed from below (%s)",
  async (isChanged) => {
    const { alpha, beta } = await startHosts();
    const file = fullFile(`backing-${isChanged}`);
    using device = loopDeviceOn(file);
    const id = await alpha.create({ vbds: [{ name: "root", path: device.path }] });
    await alpha.migrate(id, beta);
    if (isChanged) {
      const fd = openSync(file, "r+");
      writeSync(fd, "rolled back", 5 << 20);
      closeSync(fd);
    }
    const { rung } = await beta.migrate(id, alpha);
    expect(rung === "bitmaps").toBe(!isChanged);
    expect(await alpha.pathOf(id)).toBe(device.path);
    expect(readFileSync(device.path).equals(Buffer.alloc(SIZE, 1))).toBe(true);
  },
);
