/**
 * Reads the header of a qcow2 image. All integers are big-endian.
 *
 *     0        4         8                16            20             24         32
 *    +--------+---------+----------------+-------------+--------------+----------+--------------+
 *    | QFI\xfb| version | backing: where | its length  | cluster bits | size     | encryption   |
 *    +--------+---------+----------------+-------------+--------------+----------+--------------+
 *    60: snapshots   72: incompatible features, from version 3
 */

import { closeSync } from "node:fs";
import { openFile, readFully } from "../files/byte-file.ts";
import { sizeOfPath } from "../files/path-size.ts";

const MAGIC = 0x514649fb;
const HEADER_BYTES = 104;
/** QEMU's own limit for the name of a backing file. */
const BACKING_BYTES_MAX = 1023;
const FEATURE_EXTERNAL_DATA = 1n << 2n;

export type Qcow2Image = {
  /** Size of the disk that a guest sees. */
  sizeBytes: number;
  /** The backing file, as named in the image. */
  backing: string | undefined;
  /** Number of snapshots within the image. */
  snapshots: number;
  isEncrypted: boolean;
  /** Whether the image keeps its data in another file. */
  hasDataFile: boolean;
};

/**
 * Reads the header; undefined if the file does not begin like a qcow2 image. A header alone does not prove that the
 * file is such an image, because a guest may write anything to a raw disk. Throws as `sizeOfPath` does for a path that
 * is neither a file nor a device.
 */
export function readQcow2Header(path: string): Qcow2Image | undefined {
  sizeOfPath(path);
  const fd = openFile(path, "r");
  try {
    const header = Buffer.alloc(HEADER_BYTES);
    const length = readFully(fd, 0, header);
    const version = header.readUInt32BE(4);
    if (length < 72 || header.readUInt32BE(0) !== MAGIC || version < 2 || version > 3) return undefined;
    const backingBytes = Math.min(header.readUInt32BE(16), BACKING_BYTES_MAX);
    const backing = Buffer.alloc(backingBytes);
    const backingLength = readFully(fd, Number(header.readBigUInt64BE(8)), backing);
    return {
      sizeBytes: Number(header.readBigUInt64BE(24)),
      backing: backingBytes === 0 ? undefined : backing.toString("utf8", 0, backingLength),
      snapshots: header.readUInt32BE(60),
      isEncrypted: header.readUInt32BE(32) !== 0,
      hasDataFile: version === 3 && (header.readBigUInt64BE(72) & FEATURE_EXTERNAL_DATA) !== 0n,
    };
  } finally {
    closeSync(fd);
  }
}
