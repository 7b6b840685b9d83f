/** A VM leaves a disk that the operator has provided, and comes back to it. */

import {
  closeSync,
  mkdtempSync,
  openSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
  writeSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, describe, expect, test } from "vitest";
import { lookAtSizes } from "../../../node/data/domains/disks/size-watch.ts";
import { occupiedBytes } from "../../../storage/files/path-size.ts";
import { hasLoopDevices, loopDeviceOn } from "../../loop-devices.ts";
import { startHosts } from "./data-hosts.ts";

const SIZE = 16 << 20;
const folder = mkdtempSync(join(tmpdir(), "sojourn-storage-"));
afterAll(() => rmSync(folder, { recursive: true }));

function fullFile(name: string, byte = 1): string {
  writeFileSync(join(folder, name), Buffer.alloc(SIZE, byte));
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

describe.skipIf(!hasLoopDevices())("if a device's name leads to another device", () => {
  function point(link: string, device: { path: string }): string {
    rmSync(link, { force: true });
    symlinkSync(device.path, link);
    return link;
  }

  test("a VM that is off copies that to no replica, backup or other host", async () => {
    const { alpha, beta } = await startHosts();
    using own = loopDeviceOn(fullFile("own"));
    using other = loopDeviceOn(fullFile("other", 2));
    const link = point(join(folder, "sdb"), own);
    const id = await alpha.create({ vbds: [{ name: "root", path: link }] });
    await alpha.protect(id, beta);
    await alpha.service.domains.halt(id);
    await alpha.point(id);
    point(link, other);
    await expect(alpha.backUp(id, join(folder, "backup"))).rejects.toThrow(/holds other data/);
    await expect(alpha.migrate(id, beta)).rejects.toThrow(/holds other data/);
    expect(await alpha.tryPoint(id)).not.toEqual([]);
    expect((await beta.disk(id)).equals(Buffer.alloc(SIZE, 1))).toBe(true);

    point(link, own);
    await alpha.migrate(id, beta);
    expect(readFileSync(other.path).equals(Buffer.alloc(SIZE, 2))).toBe(true);
  });

  test("a start accepts it as the refusal says, and the VM can then be saved, lost and adopted", async () => {
    const { alpha, beta } = await startHosts();
    using own = loopDeviceOn(fullFile("former"));
    using other = loopDeviceOn(fullFile("accepted", 2));
    const link = point(join(folder, "sdd"), own);
    const id = await alpha.create({ vbds: [{ name: "root", path: link }] });
    await alpha.protect(id, beta);
    await alpha.service.domains.halt(id);
    await alpha.point(id);
    point(link, other);
    expect((await alpha.tryPoint(id)).join()).toContain("holds other data");
    await alpha.service.domains.start(id);
    await alpha.point(id);
    const backup = await alpha.backUp(id);
    expect(readFileSync(join(backup.folder, "root.raw")).equals(Buffer.alloc(SIZE, 2))).toBe(true);
    await alpha.kill();
    await beta.adopt(id);
    expect((await beta.disk(id)).equals(Buffer.alloc(SIZE, 2))).toBe(true);
    expect(readFileSync(own.path).equals(Buffer.alloc(SIZE, 1))).toBe(true);
  });

  test.each(["undrain", "failover"])(
    "%s boots no guest on it, but the operator's start does",
    async (who) => {
      const { alpha } = await startHosts();
      using own = loopDeviceOn(fullFile(`own-${who}`));
      using other = loopDeviceOn(fullFile(`other-${who}`, 2));
      const link = point(join(folder, `sd-${who}`), own);
      const id = await alpha.create({ vbds: [{ name: "root", path: link }] });
      await alpha.service.domains.halt(id, { isDrain: who === "undrain" });
      point(link, other);
      const refused = alpha.service.domains.start(id, { isUnattended: who === "failover" });
      await expect(refused).rejects.toThrow(/holds other data/);
      expect(await alpha.service.domains.start(id)).toMatchObject({ state: "running" });
    },
  );

  test("a failover still boots a guest that has rewritten all of its own device before a power cut", async () => {
    const { alpha } = await startHosts();
    using own = loopDeviceOn(fullFile("rewritten"));
    const id = await alpha.create({ vbds: [{ name: "root", path: own.path }] });
    await alpha.write(id, { block: 0, byte: 3, count: SIZE / 4096 });
    await alpha.kill();
    await alpha.hypervisor.destroy(id);
    await alpha.start();
    expect(await alpha.service.domains.start(id, { isUnattended: true })).toMatchObject({ state: "running" });
  });

  test("the disk does not get its size, unless a start accepts it", async () => {
    const { alpha } = await startHosts();
    using own = loopDeviceOn(fullFile("small"));
    writeFileSync(join(folder, "large"), Buffer.alloc(2 * SIZE, 2));
    using other = loopDeviceOn(join(folder, "large"));
    const link = point(join(folder, "sde"), own);
    const id = await alpha.create({ vbds: [{ name: "root", path: link }] });
    const sizeOf = async () => (await alpha.parts.metadata.vbds.get(id, "root"))!.sizeBytes;
    await alpha.service.domains.halt(id);
    point(link, other);
    await lookAtSizes(alpha.parts);
    expect(await sizeOf()).toBe(SIZE);
    await alpha.service.domains.start(id);
    expect(await sizeOf()).toBe(2 * SIZE);
  });

  test("a restore names its data as a loss", async () => {
    const { alpha, beta } = await startHosts();
    using own = loopDeviceOn(fullFile("saved"));
    using other = loopDeviceOn(fullFile("unsaved", 2));
    const link = point(join(folder, "sdf"), own);
    const id = await alpha.create({ vbds: [{ name: "root", path: link }] });
    await alpha.protect(id, beta);
    await alpha.service.replication.unprotect(id, beta.name);
    await alpha.service.domains.halt(id);
    const { restores } = alpha.service;
    await restores.open("run", { host: beta.name, domain: id, point: "1.1" });
    point(link, other);
    expect((await restores.plan("run", { domain: id })).losses).toEqual([
      expect.stringContaining(`the present data of ${link}, which may not be its disk root`),
    ]);
  });

  test("the way back spares a clone of the old copy", async () => {
    const { alpha, beta } = await startHosts();
    using own = loopDeviceOn(fullFile("original"));
    using clone = loopDeviceOn(fullFile("clone"));
    const link = point(join(folder, "sdc"), own);
    const id = await alpha.create({ vbds: [{ name: "root", path: link }] });
    await alpha.migrate(id, beta);
    await beta.write(id, { block: 7, byte: 9 });
    point(link, clone);
    await beta.migrate(id, alpha);
    expect(await alpha.pathOf(id)).not.toBe(link);
    expect(readFileSync(clone.path).equals(Buffer.alloc(SIZE, 1))).toBe(true);
  });
});
