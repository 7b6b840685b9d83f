/**
 * The host's page cache may be older than a device or file that another process writes with direct I/O. Linux drops a
 * device's cached pages before an asynchronous direct write, but not after it. So a read during that write leaves an old
 * page, for as long as any process has the device open.
 */

import { closeSync, statSync } from "node:fs";
import { openFile } from "./byte-file.ts";
import { linuxCalls } from "./linux.ts";

/** Removes the pages of a file or device from the page cache. Pages that are not on disk yet stay. */
export async function dropPageCache(path: string): Promise<void> {
  const fd = openFile(path, "r");
  try {
    await linuxCalls()?.dropCachedLater(fd, { offset: 0, length: 0 });
  } finally {
    closeSync(fd);
  }
}

/**
 * Call this before reading disks whose last writer is unknown. Skips files: a file system drops their pages after a
 * direct write too.
 */
export async function dropDeviceCaches(paths: readonly string[]): Promise<void> {
  const devices = paths.filter((path) => statSync(path, { throwIfNoEntry: false })?.isBlockDevice());
  await Promise.all(devices.map(dropPageCache));
}
