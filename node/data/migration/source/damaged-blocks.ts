/** Collects the blocks that are damaged in the destination's old copy. They are sent as if the guest had written them. */

import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type { DestinationMessage, DomainDescription } from "../../../../protocol/messages.ts";
import { blockCountOf } from "../../../../protocol/units.ts";

export class DamagedBlocks {
  /** Per disk: all that the destination has reported. Undefined until it has reported any. */
  all: readonly BlockBitmap[] | undefined;
  readonly #vbds: DomainDescription["vbds"];
  #untaken: readonly BlockBitmap[] | undefined;

  constructor(vbds: DomainDescription["vbds"]) {
    this.#vbds = vbds;
  }

  reported({ vbd, runs }: Extract<DestinationMessage, { type: "damaged" }>): void {
    const none = (): BlockBitmap[] =>
      this.#vbds.map(({ sizeBytes }) => new BlockBitmap(blockCountOf(sizeBytes)));
    this.all ??= none();
    this.#untaken ??= none();
    for (const { start, count } of runs)
      for (const sets of [this.all, this.#untaken]) sets[vbd]!.addRange(start, count);
  }

  /** Call this when the copy of the disks begins anew: it forgets the blocks that earlier rounds have taken. */
  restart(): void {
    this.#untaken = this.all?.map((blocks) => blocks.clone());
  }

  /** Adds the blocks that were reported since the last call to a round's writes. */
  addTo(round: readonly BlockBitmap[]): void {
    for (const [vbd, blocks] of this.#untaken?.entries() ?? []) round[vbd]!.union(blocks);
    this.#untaken = undefined;
  }
}
