/**
 * QEMU's XBZRLE: the source's QEMU caches the pages that it sends again, and from the third pass on sends only their
 * changes. Every QEMU decodes them without a setting. See PROTOCOL.md §2.10.
 */

import type { MigrationInfo } from "../qmp/commands.ts";
import { canSetStopBytes } from "./stop-limit.ts";
import type { Version } from "./version.ts";

const PAGE_BYTES = 4096;

/**
 * Returns the size of QEMU's cache, which must be a power of two; 0 for none. An older QEMU gets none: it would compare
 * whole pages with the rate of their changes, and never find the rest small enough to stop the guest.
 */
export function cacheBytesOf(version: Version, bytesMax = 0): number {
  return bytesMax >= PAGE_BYTES && canSetStopBytes(version) ? 2 ** Math.floor(Math.log2(bytesMax)) : 0;
}

/** Measures how fast one migration works through the changed memory. QEMU's own rate counts only the stream's bytes. */
export class ComparingRate {
  #last: { atMs: number; comparedPages: number; memoryBytes: number } | undefined;
  #bestPerSecond = 0;

  /**
   * Returns bytes of memory per second; undefined if QEMU has found no page in its cache since the last call. Keeps the
   * best rate: a lower one may only mean that the guest has written little.
   */
  measure({ ram, "xbzrle-cache": cache, "total-time": atMs = 0 }: MigrationInfo): number | undefined {
    if (ram === undefined || cache === undefined) return undefined;
    const before = this.#last;
    const memoryBytes = ram.transferred - cache.bytes + cache.pages * PAGE_BYTES;
    this.#last = { atMs, comparedPages: cache.pages, memoryBytes };
    if (before === undefined || cache.pages <= before.comparedPages) return undefined;
    // QEMU's clock counts whole milliseconds, so round the time up.
    const perSecond = (1000 * (memoryBytes - before.memoryBytes)) / (atMs - before.atMs + 1);
    this.#bestPerSecond = Math.max(this.#bestPerSecond, perSecond);
    return this.#bestPerSecond;
  }
}
