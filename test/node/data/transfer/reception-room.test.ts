/** Tests how much space and memory an arriving domain may use on this host, even if its source has announced less. */

import { execFileSync } from "node:child_process";
import { existsSync, mkdtempSync, rmSync, statfsSync, truncateSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, beforeEach, expect, test } from "vitest";
import { ReceptionRoom } from "../../../../node/data/transfer/reception-room.ts";
import type { Hypervisor } from "../../../../node/hypervisors/hypervisor.ts";
import { freeMemoryOf } from "../../../../node/hypervisors/xen/xl.ts";
import { mayMount } from "../../../privileges.ts";

const MIB = 2 ** 20;
/**
 * A folder on a file system of its own. On a shared one, other processes could change the free space during the test.
 */
const vbds = mkdtempSync(join(tmpdir(), "sj-room-"));
const isMounted = mayMount();
if (isMounted) execFileSync("mount", ["-t", "tmpfs", "-o", "size=512m", "tmpfs", vbds]);
beforeEach(({ skip }) => skip(!isMounted, "no right to mount"));
afterAll(() => {
  if (isMounted) execFileSync("umount", [vbds]);
  rmSync(vbds, { recursive: true });
});

/** A hypervisor that only reports how much memory is free. The code under test asks it nothing else. */
const withMemory = (bytes: number): Hypervisor => ({ freeMemoryBytes: async () => bytes }) as Hypervisor;
const PLENTY = withMemory(2 ** 50);

/** Makes a room, which shares out the free space. Arriving domains may use `bytes` of this file system together. */
function roomOf(bytes: number): ReceptionRoom {
  const { bavail, bsize } = statfsSync(vbds);
  const limits = { freeBytesMin: bavail * bsize - bytes, checkMemory: true };
  return new ReceptionRoom({ hostName: "beta", paths: { vbds, dataDir: vbds }, limits });
}

const need = (diskMib: number, memoryBytes = 0) => ({ diskBytes: diskMib * MIB, memoryBytes });

test("disk space is promised to one arriving domain only, and is free again when that one has left", async () => {
  const room = roomOf(500 * MIB);
  await room.refuse(need(300), PLENTY);
  room.promise("first", need(300));
  await expect(room.refuse(need(300), PLENTY)).rejects.toMatchObject({ code: "DESTINATION_FULL" });
  await room.refuse(need(100), PLENTY);
  room.leave("first");
  await room.refuse(need(300), PLENTY);
});

test("files that the host can do without count as available, and go only when their space is needed", async () => {
  const { bavail, bsize } = statfsSync(vbds);
  const kept = join(vbds, "dispensable");
  const room = new ReceptionRoom({
    hostName: "beta",
    paths: { vbds, dataDir: vbds },
    limits: { freeBytesMin: bavail * bsize - 10 * MIB, checkMemory: true },
    makeRoom: async () => rmSync(kept),
    dispensableBytes: async () => 4 * MIB,
  });
  writeFileSync(kept, Buffer.alloc(4 * MIB));
  expect([await room.spareBytes(), await room.availableBytes()]).toEqual([6 * MIB, 10 * MIB]);
  await room.makeRoom(6 * MIB);
  expect(existsSync(kept)).toBe(true);
  await room.makeRoom(7 * MIB);
  expect(existsSync(kept)).toBe(false);
});

test("a plan is told the room that the arriving domains leave", async () => {
  const room = roomOf(500 * MIB);
  room.promise("first", need(300, 30));
  const volumes = { pool: "space for volumes", bytes: 1, spareBytes: 2 };
  expect(await room.needsOf({ ...need(100, 10), volumes }, withMemory(100))).toEqual([
    { pool: "memory", bytes: 10, spareBytes: 70 },
    { pool: "disk space", bytes: 100 * MIB, spareBytes: 200 * MIB },
    volumes,
  ]);
  expect(await room.needsOf(need(-1), PLENTY)).toEqual([]);
});

test("memory kept of other domains is deleted before an arriving domain is refused for lack of space", async () => {
  const file = join(vbds, "kept");
  writeFileSync(file, Buffer.alloc(100 * MIB));
  const { bavail, bsize } = statfsSync(vbds);
  const room = new ReceptionRoom({
    hostName: "beta",
    paths: { vbds, dataDir: vbds },
    limits: { freeBytesMin: bavail * bsize - 50 * MIB, checkMemory: true },
    makeRoom: async () => rmSync(file, { force: true }),
  });
  await room.refuse(need(40), PLENTY);
  expect(existsSync(file)).toBe(true);
  await room.refuse(need(140), PLENTY);
  expect(existsSync(file)).toBe(false);
  await expect(room.refuse(need(160), PLENTY)).rejects.toMatchObject({ code: "DESTINATION_FULL" });
});

test("a source that announced no data gets no space that others were promised, or that has to stay free", async () => {
  const room = roomOf(300 * MIB);
  const file = join(vbds, "liar.raw");
  writeFileSync(file, "");
  room.promise("liar", need(0));
  room.begin("liar", [file]);
  // The source had announced no data, but then 40 MiB arrive. There is space for them, so they are accepted.
  writeFileSync(file, Buffer.alloc(40 * MIB, 1));
  await room.arrived("liar", 40 * MIB);
  room.promise("honest", need(250));
  await expect(room.arrived("liar", 40 * MIB)).rejects.toMatchObject({ code: "DESTINATION_FULL" });
  // These blocks replace older ones, so they need no further space.
  truncateSync(file, 0);
  await room.arrived("liar", 40 * MIB);
});

test("the memory for an arriving domain is checked before anything is copied, and again when it arrives", async () => {
  const room = roomOf(MIB);
  await room.refuse(need(0, 600), withMemory(1000));
  room.promise("first", need(0, 600));
  const refused = room.refuse(need(0, 600), withMemory(1000));
  await expect(refused).rejects.toMatchObject({ code: "DESTINATION_MEMORY" });
  await expect(refused).rejects.toThrow(
    /needs 600B of memory, and beta has 400B to spare, of 1000B that are free/,
  );
  await room.beginMemory("first", withMemory(1000));
  room.promise("second", need(0, 600));
  await expect(room.beginMemory("second", withMemory(400))).rejects.toMatchObject({
    code: "DESTINATION_MEMORY",
  });
});

test("the kernel's free memory counts if the hypervisor does not report its own", async () => {
  await expect(roomOf(MIB).refuse(need(0, 2 ** 50), {} as Hypervisor)).rejects.toMatchObject({
    code: "DESTINATION_MEMORY",
  });
  await roomOf(MIB).refuse(need(0, MIB), {} as Hypervisor);
});

test("Xen's free memory counts only if dom0 has a fixed amount", () => {
  const info = "host : a\nfree_memory            : 1234\nxen_commandline        : placeholder";
  expect(freeMemoryOf(info)).toBeUndefined();
  expect(freeMemoryOf(`${info} dom0_mem=2G,max:2G no-real-mode`)).toBe(1234 * MIB);
});
