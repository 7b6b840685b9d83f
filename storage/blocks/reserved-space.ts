/**
 * Recognises a disk for which the operator has reserved all space, so that a full file system cannot stop its guest.
 * Zeroes that Sojourn writes to such a disk must not become holes.
 */

import { readlinkSync, statSync } from "node:fs";
import { quietly } from "../../protocol/errors.ts";
import { sysfsOf } from "../files/device-number.ts";
import { backingFileOf } from "../files/lower-layers.ts";
import { spaceOfFile } from "../files/path-size.ts";
import { readQcow2Header } from "./qcow2-header.ts";

/** The files that Sojourn creates, in a VM's folder or in a hypervisor's. They are sparse, however full they get. */
const OWN_FILE = /\/vbds\/[^/]+\/[^/]+$|\/sojourn-[^/]+$/;

/**
 * Returns the size of a preallocated file, or of the one below a loop device; else 0. Logical volumes and zvols keep
 * their reservations whatever is discarded.
 */
export function reservedBytesOf(path: string, { isQcow2 }: { isQcow2?: boolean | undefined } = {}): number {
  if (statSync(path).isBlockDevice()) {
    const backing = backingFileOf(sysfsOf(path));
    // The loop device's file may be deleted, or out of this process's reach.
    return backing === undefined ? 0 : (quietly(() => sizeIfAllocated(backing, 0)) ?? 0);
  }
  if (OWN_FILE.test(path.startsWith("/proc/") ? readlinkSync(path) : path)) return 0;
  // A qcow2 file grows with its data, so it has no holes either way. A preallocated one has room for the whole disk.
  return sizeIfAllocated(path, isQcow2 ? (readQcow2Header(path)?.sizeBytes ?? Infinity) : 0);
}

function sizeIfAllocated(path: string, leastBytes: number): number {
  const info = statSync(path);
  const sizeBytes = Math.max(info.size, leastBytes);
  return info.isFile() && spaceOfFile(info) >= sizeBytes ? sizeBytes : 0;
}
