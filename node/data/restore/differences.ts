/** Compares a VM's present disk with its restored one. */

import { setImmediate } from "node:timers/promises";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { contentsOf, differingParts } from "../backup/image-blocks.ts";
import { PIECE_BYTES, piecesWithData, rangeOfPiece, WINDOW_PIECES } from "./restore-source.ts";

/**
 * Returns the parts of `restored` that differ from `present`, in whole blocks. Both have the same size. `onPresent` gets
 * all data of `present`.
 */
export async function* differences(
  present: BlockStore,
  restored: BlockStore,
  onPresent?: (offset: number, contents: Uint8Array) => void,
): AsyncGenerator<{ offset: number; contents: Uint8Array }> {
  for (let first = 0; first * PIECE_BYTES < present.sizeBytes; first += WINDOW_PIECES) {
    const pieces = new Set([
      ...(await piecesWithData(present, first)),
      ...(await piecesWithData(restored, first)),
    ]);
    for (const piece of [...pieces].toSorted((one, other) => one - other)) {
      const range = rangeOfPiece(piece, present.sizeBytes);
      const contents = await contentsOf(restored, range);
      const before = await contentsOf(present, range);
      onPresent?.(range.offset, before);
      for (const { from, to } of differingParts(contents, before))
        yield { offset: range.offset + from, contents: contents.subarray(from, to) };
      // Cached data is read at once, so yield to the guests' requests.
      await setImmediate();
    }
  }
}
