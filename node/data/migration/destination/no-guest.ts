/** Stubs for the destination of a VM that is off, which has no memory and no open disks. */

import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type { VbdDescription } from "../../../../protocol/messages.ts";
import { blockCountOf } from "../../../../protocol/units.ts";
import type { BlockStore } from "../../../../storage/blocks/block-store.ts";
import type { IncomingMemory } from "../../../hypervisors/hypervisor.ts";
import type { ArrivalCounts, Copies } from "../../attachment/attachment.ts";

export const NO_MEMORY: IncomingMemory = {
  write: () => Promise.reject(new Error("a VM that is off has no memory")),
  async loaded() {},
  async discard() {},
};

/** The disks of a VM that has arrived while it is off: they are complete and closed. */
export class ArrivedCopies implements Copies {
  readonly #vbds: readonly VbdDescription[];

  constructor(vbds: readonly VbdDescription[]) {
    this.#vbds = vbds;
  }

  store(): BlockStore {
    throw new Error("the disks of a VM that is off are closed");
  }

  /** Drops the blocks: the disks are complete, so these can only be late duplicates. */
  async arrive(): Promise<void> {}

  async flush(): Promise<void> {}

  missing(): readonly BlockBitmap[] {
    return this.#vbds.map(({ sizeBytes }) => new BlockBitmap(blockCountOf(sizeBytes)));
  }

  counts(): ArrivalCounts {
    return { pushed: 0, pulled: 0, superseded: 0, late: 0 };
  }

  waitedFor(): readonly [] {
    return [];
  }

  waitForSpace(): readonly [] {
    return [];
  }

  stopWaiting(): void {}

  async close(): Promise<void> {}
}
