/**
 * The rounds of a migration whose guest uses its own disks (PROTOCOL.md §4.3). QEMU marks a block after the write, and
 * a harvest clears its marks. The kernel marks a block before the write, and only a switch clears its marks.
 */
import { overridden } from "../../node/system/overridden.ts";
import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { type BlockStore, blocksTouched } from "../../storage/blocks/block-store.ts";
import type { TrackedBlockStore } from "../../storage/logs/tracked-block-store.ts";

export type TrackerKind = "qemu" | "kernel";

export class OwnDisk {
  readonly #tracked: TrackedBlockStore;
  /** The kernel's marks. QEMU's are the round of the tracked store, which is also set after the write. */
  readonly #marks: BlockBitmap | undefined;
  readonly store: BlockStore;

  constructor(tracked: TrackedBlockStore, kind: TrackerKind) {
    this.#tracked = tracked;
    this.#marks = kind === "kernel" ? new BlockBitmap(tracked.written.blockCount) : undefined;
    const mark = (offset: number, length: number): number => {
      const { start, count } = blocksTouched(offset, length);
      this.#marks?.addRange(start, count);
      return offset;
    };
    this.store = overridden<BlockStore>(tracked, {
      write: (offset, data) => tracked.write(mark(offset, data.length), data),
      writeZeroes: (offset, length, options) => tracked.writeZeroes(mark(offset, length), length, options),
      trim: (offset, length) => tracked.trim(mark(offset, length), length),
    });
  }

  /** Returns the marks. A check may skip the harvest, and then reports none. */
  harvest({ isSkipped }: { isSkipped: boolean }): BlockBitmap {
    if (isSkipped) return new BlockBitmap(this.#tracked.written.blockCount);
    return this.#marks?.clone() ?? this.#tracked.takeRound();
  }

  /** Returns the marks, and the writes that were on their way through the export when the rounds began. */
  last(): BlockBitmap {
    const blocks = this.#tracked.takeRound();
    if (this.#marks !== undefined) blocks.union(this.#marks);
    return blocks;
  }
}
