import { execFileSync } from "node:child_process";
import {
  closeSync,
  mkdtempSync,
  openSync,
  readFileSync,
  rmSync,
  statSync,
  truncateSync,
  writeFileSync,
  writeSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { gzipSync } from "node:zlib";
import { afterEach, beforeEach, describe, expect, test } from "vitest";
import { copyImage, refuseImage } from "../../../../../node/data/domains/changes/vbd-image.ts";
import { isZero } from "../../../../../storage/blocks/digests.ts";
import { readQcow2Header } from "../../../../../storage/blocks/qcow2-header.ts";
import { isInstalled } from "../../../../../testnet/harness/is-installed.ts";

const SIZE_BYTES = 1 << 20;
const hasQemuTools = isInstalled("qemu-img");

let folder: string;
const at = (name: string): string => join(folder, name);
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), "sojourn-image-"));
});
afterEach(() => rmSync(folder, { recursive: true }));

describe("if a vbd is made from a raw image", () => {
  test("a raw image is not taken for a qcow2 image, even if it is short or begins like one", () => {
    for (const bytes of ["", "QFI", "QFI\xfb", `QFI\xfb\0\0\0\x09${"\0".repeat(200)}`]) {
      writeFileSync(at("raw"), bytes, "latin1");
      expect(readQcow2Header(at("raw")), JSON.stringify(bytes)).toBeUndefined();
    }
  });

  test("a raw image is copied byte for byte, and never over another file", async () => {
    writeFileSync(at("raw"), Buffer.alloc(SIZE_BYTES, 7));
    refuseImage(at("raw"));
    await copyImage(at("raw"), at("copy"), { flatten: false });
    expect(readFileSync(at("copy")).equals(readFileSync(at("raw")))).toBe(true);
    await expect(copyImage(at("raw"), at("copy"), { flatten: false })).rejects.toMatchObject({
      code: "EEXIST",
    });
  });

  test("the copy of a raw image takes no space for zeroes", async () => {
    const file = openSync(at("raw"), "w");
    for (const [offset, value] of [[3 * SIZE_BYTES + 5, 1] as const, [70 * SIZE_BYTES, 2] as const]) {
      writeSync(file, Buffer.alloc(4096, value), 0, 4096, offset);
    }
    writeSync(file, Buffer.alloc(8 * SIZE_BYTES), 0, 8 * SIZE_BYTES, 80 * SIZE_BYTES);
    closeSync(file);
    await copyImage(at("raw"), at("copy"), { flatten: false, sizeBytes: 100 * SIZE_BYTES });
    const copy = readFileSync(at("copy"));
    expect(copy.length).toBe(100 * SIZE_BYTES);
    expect(copy.subarray(0, 88 * SIZE_BYTES).equals(readFileSync(at("raw")))).toBe(true);
    expect(isZero(copy.subarray(88 * SIZE_BYTES))).toBe(true);
    expect(statSync(at("copy")).blocks * 512).toBeLessThan(SIZE_BYTES);
  });
});

describe.skipIf(!hasQemuTools)("if a vbd is made from another program's image", () => {
  const FORMATS: [name: string, ...args: string[]][] = [
    ["VMDK", "-O", "vmdk"],
    ["VMDK", "-O", "vmdk", "-o", "subformat=streamOptimized"],
    ["VMDK", "-O", "vmdk", "-o", "subformat=monolithicFlat"],
    ["VDI", "-O", "vdi"],
    ["VHD", "-O", "vpc", "-o", "force_size=on"],
    ["VHD", "-O", "vpc", "-o", "subformat=fixed,force_size=on"],
    ["VHDX", "-O", "vhdx"],
    ["QED", "-O", "qed"],
    ["Parallels", "-O", "parallels"],
    ["qcow", "-O", "qcow"],
  ];

  test.each(FORMATS)(
    "the format of an image is recognized, and the image can be flattened: %s %j %j %j %j",
    async (name, ...args) => {
      const disk = Buffer.alloc(SIZE_BYTES);
      disk.fill(1, 0, 4096).fill(2, SIZE_BYTES - 512);
      writeFileSync(at("raw"), disk);
      execFileSync("qemu-img", ["convert", "-f", "raw", ...args, at("raw"), at("image, of it")]);
      const image = at("image, of it");
      const refusal = {
        code: "VBD_FORMAT",
        message: expect.stringMatching(new RegExp(`is an? ${name} image`)),
      };
      expect(() => refuseImage(image)).toThrow(expect.objectContaining(refusal));
      await expect(copyImage(image, at("copy"), { flatten: false })).rejects.toMatchObject({
        ...refusal,
        remedy: expect.stringContaining("--flatten"),
      });
      const origin = await copyImage(image, at("copy"), { flatten: true });
      expect(origin).toContain(name);
      expect(readFileSync(at("copy")).equals(disk)).toBe(true);
    },
  );

  test("a raw disk that contains an image of another format is still a raw disk", () => {
    for (const format of ["vmdk", "vdi", "vpc", "vhdx", "qed", "parallels", "qcow", "qcow2"]) {
      execFileSync("qemu-img", ["create", "-q", "-f", format, at(format), "1M"]);
      // Make a raw disk that contains the image file in a partition. The first and the last sector of the disk have
      // the magic number of the image's format, but no complete header. So the disk must still count as raw.
      const image = readFileSync(at(format));
      const magic = Buffer.alloc(512);
      image.copy(magic, format === "vdi" ? 64 : 0, format === "vdi" ? 64 : 0, format === "vdi" ? 68 : 4);
      writeFileSync(at("raw"), Buffer.concat([magic, Buffer.alloc(SIZE_BYTES), image, magic]));
      expect(() => refuseImage(at("raw")), format).not.toThrow();
    }
  });

  test("a raw disk that ends with a VHD image is still a raw disk", () => {
    execFileSync("qemu-img", ["create", "-q", "-f", "vpc", "-o", "subformat=fixed", at("vhd"), "1M"]);
    writeFileSync(at("raw"), Buffer.concat([Buffer.alloc(SIZE_BYTES), readFileSync(at("vhd"))]));
    refuseImage(at("raw"));
  });
});

describe("if a vbd is made from an ISO image", () => {
  /** An image as xorriso and genisoimage write it: the volume descriptor is at 32 KiB and contains the size in blocks. */
  function isoOf(sizeBytes: number): Buffer {
    const iso = Buffer.alloc(sizeBytes, 0);
    iso.write("\x01CD001\x01", 32_768, "latin1");
    iso.writeUInt32LE(sizeBytes / 2048, 32_768 + 80);
    iso.writeUInt16LE(2048, 32_768 + 128);
    return iso;
  }

  test("an ISO image is refused as a disk to write to, and can be copied", async () => {
    for (const isHybrid of [false, true]) {
      const iso = isoOf(SIZE_BYTES);
      if (isHybrid) iso.writeUInt16LE(0xaa55, 510);
      writeFileSync(at("iso"), iso);
      expect(() => refuseImage(at("iso"))).toThrow(
        expect.objectContaining({
          code: "VBD_FORMAT",
          remedy: expect.stringContaining(`=copy:${at("iso")}`),
        }),
      );
      await copyImage(at("iso"), at("copy"), { flatten: false });
      expect(readFileSync(at("copy")).equals(iso)).toBe(true);
      rmSync(at("copy"));
    }
  });

  test("a disk to which an ISO image was written once is still a disk", () => {
    writeFileSync(at("raw"), isoOf(SIZE_BYTES));
    truncateSync(at("raw"), 100 * SIZE_BYTES);
    refuseImage(at("raw"));
  });
});

test("a compressed image is refused with the command that unpacks it; the name decides, not the content", async () => {
  const encoded = gzipSync(Buffer.alloc(SIZE_BYTES));
  for (const name of ["disk.img.gz", "disk.img"]) writeFileSync(at(name), encoded);
  refuseImage(at("disk.img"));
  await expect(copyImage(at("disk.img.gz"), at("copy"), { flatten: true })).rejects.toMatchObject({
    code: "VBD_FORMAT",
    remedy: expect.stringContaining(`gunzip -k ${at("disk.img.gz")}`),
  });
});

describe.skipIf(!hasQemuTools)("if a vbd is made from a qcow2 image", () => {
  /**
   * Makes two images. `base` contains patterns 1 and 2. `top` is based on it, and contains pattern 3 and an earlier
   * snapshot.
   */
  function makeChain(): void {
    execFileSync("qemu-img", ["create", "-q", "-f", "qcow2", at("base"), String(SIZE_BYTES)]);
    execFileSync("qemu-io", ["-c", "write -P 1 0 64k", "-c", "write -P 2 128k 64k", at("base")]);
    execFileSync("qemu-img", ["create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", at("base"), at("top")]);
    execFileSync("qemu-img", ["snapshot", "-c", "before", at("top")]);
    execFileSync("qemu-io", ["-c", "write -P 3 128k 4k", at("top")]);
  }

  test("a qcow2 image's header tells its size, its backing image and its snapshots", () => {
    makeChain();
    expect(readQcow2Header(at("top"))).toEqual({
      sizeBytes: SIZE_BYTES,
      backing: at("base"),
      snapshots: 1,
      isEncrypted: false,
      hasDataFile: false,
    });
    expect(readQcow2Header(at("base"))).toMatchObject({ backing: undefined, snapshots: 0 });
  });

  test("a qcow2 image is refused with a description of it, and with `--flatten` as the remedy", async () => {
    makeChain();
    const refusal = {
      code: "VBD_FORMAT",
      message: expect.stringContaining(
        `a qcow2 image of 1MiB, with 1 snapshot in it, on top of ${at("base")}`,
      ),
      remedy: expect.stringContaining("--flatten"),
    };
    expect(() => refuseImage(at("top"))).toThrow(expect.objectContaining(refusal));
    const remedy = expect.stringContaining(`\`--disk data=copy:${at("top")} --flatten\``);
    expect(() => refuseImage(at("top"), "data")).toThrow(expect.objectContaining({ remedy }));
    await expect(copyImage(at("top"), at("copy"), { flatten: false })).rejects.toMatchObject(refusal);
  });

  test("a flattened qcow2 image has what its guest saw, takes no space for zeroes, and leaves the image alone", async () => {
    makeChain();
    const before = readFileSync(at("top"));
    await copyImage(at("top"), at("copy"), { flatten: true });
    const expected = Buffer.alloc(SIZE_BYTES);
    expected
      .fill(1, 0, 64 << 10)
      .fill(2, 128 << 10, 192 << 10)
      .fill(3, 128 << 10, 132 << 10);
    expect(readFileSync(at("copy")).equals(expected)).toBe(true);
    expect(statSync(at("copy")).blocks * 512).toBeLessThan(256 << 10);
    await copyImage(at("top"), at("larger"), { flatten: true, sizeBytes: 2 * SIZE_BYTES });
    expect(statSync(at("larger")).size).toBe(2 * SIZE_BYTES);
    expect(readFileSync(at("top")).equals(before)).toBe(true);
  });

  test("a qcow2 image without its backing image cannot be flattened, and the error says why", async () => {
    makeChain();
    rmSync(at("base"));
    await expect(copyImage(at("top"), at("copy"), { flatten: true })).rejects.toMatchObject({
      code: "VBD_FORMAT",
      message: expect.stringMatching(/cannot be flattened: .*base/s),
      remedy: expect.stringContaining("qemu-img convert"),
    });
  });
});

test.each([0, 1, 4097, (1 << 20) + 511])(
  "an image of %i bytes is copied to its last byte",
  async (sizeBytes) => {
    const contents = Buffer.alloc(sizeBytes, 7);
    writeFileSync(at("odd"), contents);
    await copyImage(at("odd"), at("copy"), { flatten: false });
    expect(readFileSync(at("copy")).equals(contents)).toBe(true);
  },
);
