/**
 * The disks of a VM that is off, while a migration reads them. The VM cannot be started meanwhile, so no guest writes
 * to its disks. If another program writes to them, `fence` rejects.
 */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { Generation } from "../../../protocol/units.ts";
import type { Copies, FencedWrites, WrittenBlocks } from "./attachment.ts";
import { FencedAttachment } from "./fenced-attachment.ts";

export type RestingOptions = {
  generation: Generation;
  /** The blocks that the VM has written in its present generation, that is, since it came to this host. */
  writes: readonly WrittenBlocks[];
  /** Rejects if a disk has changed since it was opened, or the VM is no longer off. */
  refuseChanged(): Promise<void>;
};

export class RestingAttachment extends FencedAttachment {
  readonly #writes: readonly WrittenBlocks[];
  readonly refuseChanged: () => Promise<void>;

  constructor(copies: Copies, { generation, writes, refuseChanged }: RestingOptions) {
    super(copies, generation);
    this.#writes = writes;
    this.refuseChanged = refuseChanged;
  }

  override startRounds(): readonly WrittenBlocks[] {
    return this.#writes.map(({ written, ...rest }) => ({ written: written.clone(), ...rest }));
  }

  override async fence(): Promise<FencedWrites> {
    // Flush before the handover, because from then on this host's copy counts as complete.
    await this.flush();
    await this.refuseChanged();
    return { dirty: this.takeRound(), written: this.written(), durable: Promise.resolve() };
  }

  override written(): readonly BlockBitmap[] {
    return this.#writes.map(({ written }) => written.clone());
  }

  writtenOf(vbd: number): BlockBitmap {
    return this.#writes[vbd]!.written;
  }

  override untrusted(): readonly (string | undefined)[] {
    return this.#writes.map(({ untrusted }) => untrusted);
  }
}
