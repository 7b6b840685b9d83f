/** Tests the file of a qcow2 image as a vbd, with images that qemu-img has made. */

import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, statSync, truncateSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterAll, describe, expect, test } from "vitest";
import { Qcow2FileStore } from "../../../storage/blocks/qcow2-file-store.ts";
import { otherFileOf, readLayout, roomOf, shorten } from "../../../storage/blocks/qcow2-layout.ts";
import { isInstalled } from "../../../testnet/harness/is-installed.ts";

const MIB = 1 << 20;

describe.skipIf(!isInstalled("qemu-img"))("the file of a qcow2 image", () => {
  const folder = mkdtempSync(join(tmpdir(), "sojourn-qcow2-"));
  let count = 0;
  afterAll(() => rmSync(folder, { recursive: true }));

  function image(options = "compat=1.1"): string {
    const path = join(folder, `${++count}.qcow2`);
    execFileSync("qemu-img", ["create", "-q", "-f", "qcow2", "-o", options, path, "8M"]);
    return path;
  }
  const io = (path: string, command: string): unknown =>
    execFileSync("qemu-io", ["-t", "unsafe", "-c", command, path]);

  test("reads as zeroes behind its end, and grows only by a write there", async () => {
    const path = image();
    const { size } = statSync(path);
    const store = Qcow2FileStore.open(path, { sizeBytes: 16 * MIB });
    const target = Buffer.alloc(8192, 1);
    await store.read(size - 100, target, "bulk");
    expect(target).toEqual(Buffer.concat([readFileSync(path).subarray(-100), Buffer.alloc(8092)]));
    await store.writeZeroes(MIB, 4 * MIB, { mayUnmap: false });
    expect(statSync(path).size).toBe(size);
    await store.write(MIB, Buffer.alloc(512, 7));
    expect(statSync(path).size).toBe(MIB + 512);
    expect(() => store.write(16 * MIB, Buffer.alloc(512))).toThrow("STORAGE_OUT_OF_RANGE");
    await store.close();
  });

  test("takes no blocks that name another file, in whatever order they come", async () => {
    const split = readFileSync(image(`data_file=${join(folder, "data")}`)).subarray(0, 4096);
    const top = readFileSync(image(`backing_file=${image()},backing_fmt=qcow2`)).subarray(0, 4096);
    const changed = (head: Buffer, change: (copy: Buffer) => unknown): Buffer => {
      const copy = Buffer.from(head);
      change(copy);
      return copy;
    };
    const path = image();
    const plain = readFileSync(path).subarray(0, 4096);
    const store = Qcow2FileStore.open(path, { sizeBytes: 16 * MIB });
    const heads = {
      "backing file": [top, changed(top, (head) => head.fill(0, 0, 4))],
      // QEMU looks at the feature's bit, and libvirt at the extension with the name.
      "data file": [
        split,
        changed(split, (head) => head.fill(0, 72, 80)),
        changed(plain, (head) => head.fill(4, 79, 80)),
      ],
    };
    for (const [other, some] of Object.entries(heads))
      for (const head of some) expect(() => store.write(0, head)).toThrow(`would name a ${other}`);
    await store.write(4096, Buffer.concat([Buffer.from("DATA\0\0\0\x04/etc"), Buffer.alloc(4084)]));
    const leadsThere = changed(plain, (head) => head.writeUInt32BE(4096, 100));
    expect(() => store.write(0, leadsThere)).toThrow("data file");
    await store.write(0, plain);
    expect(otherFileOf(path)).toBeUndefined();
    await store.close();
  });

  test.each([
    "compat=0.10",
    "cluster_size=4096,refcount_bits=64",
    "cluster_size=2M,refcount_bits=2",
    "extended_l2=on",
  ])(
    "has room for all that its guest writes above a snapshot, and gets its own length back (%s)",
    (options) => {
      const path = image(options);
      io(path, "write 0 8M");
      execFileSync("qemu-img", ["snapshot", "-c", "full", path]);
      const room = roomOf(path)!;
      io(path, "write -P 7 0 8M");
      const before = readFileSync(path);
      expect(before.length).toBeGreaterThan(16 * MIB);
      expect(before.length).toBeLessThan(room);
      truncateSync(path, room);
      const { clusterBytes } = readLayout(path)!;
      shorten(path, room);
      expect(statSync(path).size - before.length).toBeLessThan(4 * clusterBytes);
      expect(readFileSync(path).subarray(0, before.length).equals(before)).toBe(true);
      execFileSync("qemu-img", ["check", path]);
    },
  );

  test("keeps empty clusters that are allocated, and data whose refcounts QEMU has not written yet", async () => {
    const path = image("preallocation=metadata");
    const [{ size }, room] = [statSync(path), roomOf(path)!];
    truncateSync(path, room);
    expect(roomOf(path, room)).toBe(room);
    shorten(path, room);
    expect(statSync(path).size).toBe(size);
    const store = Qcow2FileStore.open(path, { sizeBytes: room });
    await store.write(12 * MIB, Buffer.alloc(512, 7));
    await store.close();
    truncateSync(path, room);
    shorten(path, room);
    expect(statSync(path).size).toBe(12 * MIB + 65_536);
  });

  test("is known to be written when it is opened, if it has persistent bitmaps", () => {
    const path = image();
    expect(readLayout(path)?.isWrittenAtOpen).toBe(false);
    execFileSync("qemu-img", ["bitmap", "--add", path, "backup"]);
    expect(readLayout(path)?.isWrittenAtOpen).toBe(true);
  });
});
