/**
 * Keeps the bulk data of a migration out of this host's page cache, so that the cache stays with the guests that run
 * here. Writing is also faster, because the kernel can use the same pages again.
 *
 * A long range leaves the cache once it is on disk. Short ranges stay.
 */

import type { Completion } from "../../../storage/blocks/block-store.ts";
import { LONG_BYTES } from "../../../storage/blocks/bulk-reader.ts";
import type { ByteRange, FdBlockStore } from "../../../storage/blocks/fd-block-store.ts";

/** Ranges that are no further apart than this count as one. The blocks between them are mostly zero. */
const GAP_BYTES_MAX = 64 << 10;

export class BulkData {
  readonly #store: Pick<FdBlockStore, "dropCached">;
  /** The ranges written since the last flush began. */
  #written: ByteRange[] = [];

  constructor(store: Pick<FdBlockStore, "dropCached">) {
    this.#store = store;
  }

  /** Notes that a range was written. Call this after the write has ended. */
  add({ offset, length }: ByteRange): void {
    const last = this.#written.at(-1);
    const gap = last === undefined ? -1 : offset - (last.offset + last.length);
    if (last !== undefined && gap >= 0 && gap <= GAP_BYTES_MAX) last.length += gap + length;
    else this.#written.push({ offset, length });
  }

  /** Runs `flush`, and then begins to drop the long ranges that it has flushed from the page cache. */
  async flush(flush: () => Completion): Promise<void> {
    const flushed = this.#written;
    this.#written = [];
    await flush();
    void this.#store.dropCached(flushed.filter(({ length }) => length >= LONG_BYTES));
  }
}
