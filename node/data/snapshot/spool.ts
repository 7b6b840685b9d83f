/**
 * A local file for the last blocks of a snapshot. The guest gets its disks back when they are in this file, and need not
 * wait until they have crossed the link (POINTS.md §22.12). The file has no name, and is never synced.
 */

import { type FileHandle, open, rm } from "node:fs/promises";
import { setImmediate } from "node:timers/promises";
import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import type { Aside } from "../../../storage/blocks/cut.ts";
import { type Blocks, type CopySource, type CopyTarget, copyBlocks } from "../transfer/copy.ts";
import { Several } from "../transfer/several.ts";

/** The piece's data is at `offset` in the file. */
type Piece = Omit<Blocks, "data"> & { vbd: VbdIndex; offset: number; length: number; leftBytes: number };

class SpoolUnwritable extends Error {}

export class Spool {
  /** How much data the file has. Zero blocks are only listed. */
  dataBytes = 0;
  readonly #place: Aside;
  readonly #target: CopyTarget;
  readonly #pieces: Piece[] = [];
  #file: FileHandle | undefined;

  constructor(place: Aside, target: CopyTarget) {
    this.#place = place;
    this.#target = target;
  }

  /** Reads the blocks into the file. If that cannot be written, returns false and is empty. */
  async fill(sources: readonly CopySource[], blocks: readonly BlockBitmap[]): Promise<boolean> {
    const { allocate: _allocate, beforeWrite: _beforeWrite, arrived: _arrived, ...reading } = this.#target;
    try {
      await copyBlocks(sources, blocks, {
        ...reading,
        piecesAtOnce: 1,
        write: async (vbd, { data, ...piece }, leftBytes) => {
          this.#pieces.push({ ...piece, vbd, offset: this.dataBytes, length: data.length, leftBytes });
          if (data.length > 0) await this.#append(data);
          // Yield to the guest's requests, because reads from the page cache never do.
          else await setImmediate();
        },
      });
      return true;
    } catch (error) {
      await this.close();
      if (error instanceof SpoolUnwritable) return false;
      throw error;
    }
  }

  /** Gives the target all blocks of the file. */
  async send(): Promise<void> {
    const target = this.#target;
    const writing = new Several();
    for (const { vbd, runs, zeroes, offset, length, leftBytes } of this.#pieces) {
      const data = length === 0 ? Buffer.alloc(0) : (target.allocate ?? Buffer.allocUnsafeSlow)(length);
      if (length > 0 && (await this.#file!.read(data, 0, length, offset)).bytesRead < length)
        throw new Error("the snapshot's temporary file cannot be read");
      await target.beforeWrite?.(length);
      writing.add(
        target.write(vbd, { runs, zeroes, data }, leftBytes).then(() => {
          for (const run of [...runs, ...zeroes]) target.arrived?.(vbd, run);
        }),
      );
      await writing.below(target.piecesAtOnce);
    }
    await writing.below(1);
  }

  async close(): Promise<void> {
    this.#pieces.length = 0;
    // Ignore the error: the contents are no longer needed.
    await this.#file?.close().catch(() => undefined);
  }

  async #append(data: Uint8Array): Promise<void> {
    if (!this.#place.mayAdd(data.length)) throw new SpoolUnwritable("there is no spare space");
    try {
      if (this.#file === undefined) {
        this.#file = await open(this.#place.file, "ax+", 0o600);
        await rm(this.#place.file);
      }
      await this.#file.appendFile(data);
    } catch (cause) {
      throw new SpoolUnwritable("the write has failed", { cause });
    }
    this.dataBytes += data.length;
  }
}
