/** Reads the kernel's log. */

import { closeSync, constants, openSync, readSync } from "node:fs";

const KERNEL_LOG = "/dev/kmsg";
/** Longest record of the kernel's log. */
const RECORD_BYTES_MAX = 8192;

/** Returns the records that the log still has; none if this process may not read it. */
export function kernelLog(): string[] {
  const records: string[] = [];
  let fd: number | undefined;
  try {
    fd = openSync(KERNEL_LOG, constants.O_RDONLY | constants.O_NONBLOCK);
    const buffer = Buffer.alloc(RECORD_BYTES_MAX);
    for (;;) records.push(buffer.toString("latin1", 0, readRecord(fd, buffer)));
  } catch {
    // The loop always ends with an error: at the end of the log, the read fails with EAGAIN.
    return records;
  } finally {
    if (fd !== undefined) closeSync(fd);
  }
}

function readRecord(fd: number, buffer: Buffer): number {
  try {
    return readSync(fd, buffer);
  } catch (error) {
    // The kernel has overwritten the next record meanwhile. Go on with the oldest one that is left.
    if ((error as NodeJS.ErrnoException).code === "EPIPE") return 0;
    throw error;
  }
}
