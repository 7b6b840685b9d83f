/**
 * Recognises files that are disk images in some format, not raw disks, by their headers and trailers.
 * `qcow2-header.ts` reads more of qcow2.
 *
 * A guest may write anything to a raw disk, so a magic number alone proves nothing. Each check therefore also
 * compares fields with one another, or with the file's size.
 */

import { closeSync } from "node:fs";
import { openFile, readFully } from "../files/byte-file.ts";
import { sizeOfPath } from "../files/path-size.ts";

/**
 * A format of disk images, and how to get a raw disk from such a file. `flat`: `qemu-img` reads the format as
 * `driver`. `copy`: the file's bytes are what a guest should see, but must not be written to, so use a copy.
 * `packed`: `command` unpacks the file.
 */
export type ImageFormat = { name: string } & (
  | { kind: "flat"; driver: string }
  | { kind: "copy" }
  | { kind: "packed"; command: string }
);

type Sample = {
  path: string;
  sizeBytes: number;
  /** The file's first and last bytes, filled up with zeroes if the file is shorter. */
  head: Buffer;
  tail: Buffer;
  /** The volume descriptor of an ISO 9660 file system. */
  volume: Buffer;
};

const HEAD_BYTES = 512;
const TRAILER_BYTES = 512;
const VOLUME_OFFSET = 32_768;
const VOLUME_BYTES = 2048;
/** Largest VMDK descriptor: it is a text of a few lines, and a disk is larger. */
const DESCRIPTOR_BYTES_MAX = 1 << 20;
/**
 * An ISO image may have at most this many bytes after its file system. Hybrid images have padding there, a copy of the
 * partition table, and some a small partition.
 */
const AFTER_VOLUME_BYTES_MAX = 64 << 20;

const FORMATS: readonly (ImageFormat & { matches(sample: Sample): boolean })[] = [
  { name: "a VMDK image", kind: "flat", driver: "vmdk", matches: isVmdk },
  { name: "a VDI image", kind: "flat", driver: "vdi", matches: isVdi },
  { name: "a VHD image", kind: "flat", driver: "vpc", matches: isVhd },
  { name: "a VHDX image", kind: "flat", driver: "vhdx", matches: ({ head }) => begins(head, "vhdxfile") },
  { name: "a QED image", kind: "flat", driver: "qed", matches: isQed },
  { name: "a Parallels image", kind: "flat", driver: "parallels", matches: isParallels },
  { name: "a qcow image (version 1)", kind: "flat", driver: "qcow", matches: isQcow },
  { name: "a DMG image", kind: "flat", driver: "dmg", matches: isDmg },
  { name: "an ISO 9660 image", kind: "copy", matches: isIso },
  ...packed("gzip", { extension: "gz", command: "gunzip -k", magic: "\x1f\x8b\x08" }),
  ...packed("xz", { extension: "xz", command: "xz -dk", magic: "\xfd7zXZ\0" }),
  ...packed("zstd", { extension: "zst", command: "zstd -d", magic: "\x28\xb5\x2f\xfd" }),
  ...packed("bzip2", { extension: "bz2", command: "bunzip2 -k", magic: "BZh" }),
  ...packed("zip", { extension: "zip", command: "unzip", magic: "PK\x03\x04" }),
  ...packed("tar", { extension: "ova", command: "tar -xf", magic: "" }),
];

/**
 * Returns the image format of a file; undefined if the file is to be used as a raw disk. Throws as `sizeOfPath` does
 * for a path that cannot be a disk.
 */
export function imageFormatOf(path: string): ImageFormat | undefined {
  const sizeBytes = sizeOfPath(path);
  const fd = openFile(path, "r");
  try {
    const read = (offset: number, length: number): Buffer => {
      const target = Buffer.alloc(length);
      readFully(fd, Math.max(0, offset), target);
      return target;
    };
    const sample = {
      path,
      sizeBytes,
      head: read(0, HEAD_BYTES),
      tail: read(sizeBytes - TRAILER_BYTES, TRAILER_BYTES),
      volume: read(VOLUME_OFFSET, VOLUME_BYTES),
    };
    return FORMATS.find((format) => format.matches(sample));
  } finally {
    closeSync(fd);
  }
}

/** Describes a kind of packed file. A raw disk may begin with the same bytes, so the file name must match too. */
function packed(
  name: string,
  { extension, command, magic }: { extension: string; command: string; magic: string },
): typeof FORMATS {
  const matches = ({ path, head }: Sample): boolean =>
    path.toLowerCase().endsWith(`.${extension}`) && begins(head, magic);
  return [{ name: `packed (${name})`, kind: "packed", command, matches }];
}

function begins(bytes: Buffer, magic: string): boolean {
  return bytes.toString("latin1", 0, magic.length) === magic;
}

function isPowerOfTwo(value: number): boolean {
  return value > 0 && (value & (value - 1)) === 0;
}

/**
 * Whether the file is a VMDK image: one file with an embedded descriptor, an ESX server's file, or a text that
 * describes other files.
 */
function isVmdk({ head, sizeBytes }: Sample): boolean {
  if (begins(head, "KDMV")) return between(head.readUInt32LE(4), 1, 3) && head.readBigUInt64LE(12) > 0n;
  if (begins(head, "COWD")) return head.readUInt32LE(4) === 1;
  return sizeBytes <= DESCRIPTOR_BYTES_MAX && /^\s*# *Disk DescriptorFile\s/i.test(head.toString("latin1"));
}

function isVdi({ head }: Sample): boolean {
  return (
    head.readUInt32LE(64) === 0xbeda107f &&
    head.readUInt32LE(68) >>> 16 === 1 &&
    head.readUInt32LE(360) === 512
  );
}

const VHD = { sizeAt: 48, typeAt: 60, checksumAt: 64, fixed: 2 } as const;

/**
 * Whether the file is a VHD image. Such an image ends with a footer. An image of fixed size consists of the raw disk
 * and the footer. An image that grows with its contents also begins with a copy of the footer.
 */
function isVhd({ head, tail, sizeBytes }: Sample): boolean {
  if (isVhdFooter(head)) return head.readUInt32BE(VHD.typeAt) !== VHD.fixed;
  const diskBytes = BigInt(sizeBytes - TRAILER_BYTES);
  return isVhdFooter(tail) && tail.readBigUInt64BE(VHD.sizeAt) === diskBytes;
}

function isVhdFooter(footer: Buffer): boolean {
  if (!begins(footer, "conectix")) return false;
  const { checksumAt } = VHD;
  const sum = footer.reduce(
    (all, byte, at) => (at >= checksumAt && at < checksumAt + 4 ? all : all + byte),
    0,
  );
  return ~sum >>> 0 === footer.readUInt32BE(checksumAt);
}

function isQed({ head }: Sample): boolean {
  return begins(head, "QED\0") && isPowerOfTwo(head.readUInt32LE(4)) && isPowerOfTwo(head.readUInt32LE(8));
}

function isParallels({ head }: Sample): boolean {
  const isNamed = begins(head, "WithoutFreeSpace") || begins(head, "WithouFreSpacExt");
  return isNamed && head.readUInt32LE(16) === 2;
}

function isQcow({ head }: Sample): boolean {
  return begins(head, "QFI\xfb") && head.readUInt32BE(4) === 1 && between(head[32]!, 9, 16);
}

function isDmg({ tail }: Sample): boolean {
  return begins(tail, "koly") && tail.readUInt32BE(4) === 4 && tail.readUInt32BE(8) === TRAILER_BYTES;
}

/**
 * Whether the file is an ISO image. A disk to which such an image was once written still has its volume descriptor,
 * before the first partition. So the file is an image only if it ends where the volume does.
 */
function isIso({ head, volume, sizeBytes }: Sample): boolean {
  if (!begins(volume, "\x01CD001\x01")) return false;
  const volumeBytes = volume.readUInt32LE(80) * volume.readUInt16LE(128);
  if (volumeBytes > 0) return sizeBytes <= volumeBytes + AFTER_VOLUME_BYTES_MAX;
  return head.readUInt16LE(510) !== 0xaa55;
}

function between(value: number, min: number, max: number): boolean {
  return value >= min && value <= max;
}
