/**
 * Reads a VM's disks while its guest uses them directly (POINTS.md §22.12). A read may meet a write, and return a mix of
 * old and new bytes. A later harvest reports that block, at the latest the one that begins NBD mode.
 */

import type { VbdIndex } from "../../../protocol/messages.ts";
import type { BlockStore, Completion } from "../../../storage/blocks/block-store.ts";
import { DirectReader } from "../../../storage/blocks/direct-reader.ts";
import { ReadOnlyStore } from "../../../storage/blocks/read-only-store.ts";
import type { NamedFile } from "../../../storage/files/held-file.ts";
import type { VbdHolder } from "./vbd-holder.ts";

/** The parts of an attachment that a `PassReader` uses. `begin` and `end` are those of `PointAccess`. */
export type ReadAttachment = {
  /** Throws if the disks were closed, or their guest has ended. */
  store(vbd: VbdIndex): BlockStore;
  harvest(): Promise<void>;
  isUnwritten(): Promise<boolean>;
  begin(): Promise<void>;
  end(): Promise<void>;
};

export class PassReader {
  /** One for each disk. They stay valid while other readers begin and end NBD mode. */
  readonly stores: readonly BlockStore[];
  readonly #attachment: ReadAttachment;
  /** True if a harvest also reports the writes that earlier ones have reported: see `clearMarks`. */
  readonly keepsMarks: boolean;
  /** Ends the NBD mode in which `clearMarks` has left the guest. */
  #endStay: (() => Promise<void>) | undefined;
  #takenOver: Promise<void> | undefined;
  #isClosed = false;

  private constructor(attachment: ReadAttachment, stores: readonly BlockStore[], keepsMarks: boolean) {
    this.stores = stores;
    this.#attachment = attachment;
    this.keepsMarks = keepsMarks;
  }

  /** Rejects if the guest bypasses the host's page cache, and this process cannot. */
  static async open(
    attachment: ReadAttachment,
    holder: VbdHolder,
    vbds: readonly (NamedFile & { isQcow2?: true })[],
  ): Promise<PassReader> {
    const uncached = await holder.directDisks();
    const stores: BlockStore[] = [];
    try {
      for (const [vbd, { held, path, isQcow2 = false }] of vbds.entries()) {
        const direct = uncached.includes(vbd)
          ? await DirectReader.open(held?.link ?? path, { mayBeShort: isQcow2 })
          : undefined;
        stores.push(new PassStore(() => attachment.store(vbd), direct));
      }
    } catch (error) {
      await Promise.all(stores.map((store) => store.close()));
      throw error;
    }
    return new PassReader(attachment, stores, holder.keepsMarks === true);
  }

  /** Gives the guest's completed writes to all trackers of writes, and to `Attachment.written`. */
  harvest(): Promise<void> {
    return this.#attachment.harvest();
  }

  /** True if the guest has certainly completed no write since the last harvest. */
  isUnwritten(): Promise<boolean> {
    return this.#attachment.isUnwritten();
  }

  /**
   * Keeps later harvests from reporting the earlier writes again. The kernel needs a new tracker for that. `stayMs`: how
   * long NBD mode lasts afterwards, for a caller that may soon need it anyway.
   */
  async clearMarks({ stayMs = 0 } = {}): Promise<void> {
    if (!this.keepsMarks) return;
    await this.#attachment.begin();
    if (stayMs === 0 || this.#isClosed || this.#endStay !== undefined) return this.#attachment.end();
    const timer = setTimeout(() => void this.#endStay?.(), stayMs);
    this.#endStay = () => {
      clearTimeout(timer);
      this.#endStay = undefined;
      return this.#attachment.end();
    };
  }

  /** Begins NBD mode until `close`. Each write is then recorded before a read can see it. */
  async takeOver(): Promise<void> {
    if (this.#isClosed) throw new Error("the disks are no longer being read");
    this.#takenOver ??= this.#attachment.begin();
    await this.#takenOver;
  }

  async close(): Promise<void> {
    this.#isClosed = true;
    await this.#endStay?.();
    // The caller of `takeOver` has got its error.
    await this.#takenOver?.then(this.#attachment.end, () => undefined);
    await Promise.all(this.stores.map((store) => store.close()));
  }
}

class PassStore extends ReadOnlyStore {
  /** Each switch to or from NBD mode closes the attachment's stores, and opens others. */
  readonly #present: () => BlockStore;
  readonly #direct: DirectReader | undefined;

  constructor(present: () => BlockStore, direct: DirectReader | undefined) {
    super(present().sizeBytes);
    this.#present = present;
    this.#direct = direct;
  }

  read(offset: number, target: Uint8Array, purpose?: "bulk"): Completion {
    const store = this.#present();
    return this.#direct === undefined
      ? store.read(offset, target, purpose)
      : this.#direct.read(offset, target);
  }

  isCached(offset: number, length: number): boolean {
    return this.#direct === undefined && (this.#present().isCached?.(offset, length) ?? true);
  }

  extents(offset: number, length: number): ReturnType<BlockStore["extents"]> {
    return this.#present().extents(offset, length);
  }

  async close(): Promise<void> {
    await this.#direct?.close();
  }
}
