/** Finds the parts of a file that share blocks with another file (`cp --reflink`). A write there needs new space. */

import { constants } from "node:os";
import { type LinuxCalls, SystemCallError } from "./linux.ts";

/** The kernel's `struct fiemap`, and the `struct fiemap_extent`s behind it. */
const FS_IOC_FIEMAP = 0xc020660b;
const HEADER = { start: 0, length: 8, mapped: 20, count: 24, bytes: 32 } as const;
const EXTENT = { logical: 0, length: 16, flags: 40, bytes: 56 } as const;
const FLAG_LAST = 0x1;
const FLAG_SHARED = 0x2000;
const EXTENTS_AT_ONCE = 512;

/** Returns how many bytes of the range the file shares with other files; 0 if the file system cannot tell. */
export async function sharedBytesOf(
  calls: LinuxCalls,
  fd: number,
  { offset, length }: { offset: number; length: number },
): Promise<number> {
  const end = offset + length;
  let sharedBytes = 0;
  for (let at = offset; at < end; ) {
    const map = Buffer.alloc(HEADER.bytes + EXTENTS_AT_ONCE * EXTENT.bytes);
    map.writeBigUInt64LE(BigInt(at), HEADER.start);
    map.writeBigUInt64LE(BigInt(end - at), HEADER.length);
    map.writeUInt32LE(EXTENTS_AT_ONCE, HEADER.count);
    const errno = await calls.ioctlLater(fd, FS_IOC_FIEMAP, map);
    if (errno === constants.errno.EOPNOTSUPP || errno === constants.errno.ENOTTY) return 0;
    if (errno !== 0) throw new SystemCallError("ioctl", errno);
    const count = map.readUInt32LE(HEADER.mapped);
    if (count === 0) break;
    for (let index = 0; index < count; index++) {
      const extent = map.subarray(HEADER.bytes + index * EXTENT.bytes);
      const from = Number(extent.readBigUInt64LE(EXTENT.logical));
      const to = from + Number(extent.readBigUInt64LE(EXTENT.length));
      const flags = extent.readUInt32LE(EXTENT.flags);
      // The first extent may begin before the range, and the last one may end after it. Count only the part within
      // the range.
      if ((flags & FLAG_SHARED) !== 0) sharedBytes += Math.max(0, Math.min(to, end) - Math.max(from, at));
      if (index === count - 1) at = (flags & FLAG_LAST) === 0 ? to : end;
    }
  }
  return sharedBytes;
}
