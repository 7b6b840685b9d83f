/** Compares a VM's present disk with its restored one. */

import { setImmediate } from "node:timers/promises";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { readAround } from "../../../storage/blocks/unreadable.ts";
import { contentsOf, differingParts } from "../../formats/backup/image-blocks.ts";
import { PIECE_BYTES, piecesWithData, rangeOfPiece, WINDOW_PIECES } from "./restore-source.ts";

/**
 * Returns the parts of `restored` that differ from `present`, in whole blocks. Both have the same size. `onPresent` gets
 * all data of `present`. A block of `present` that cannot be read differs, but fails the comparison with `onPresent`.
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
      const before = Buffer.allocUnsafe(range.length);
      if (onPresent === undefined) {
        for (const block of await readAround(present, range.offset, before, "bulk")) {
          const at = block * BLOCK_SIZE_BYTES - range.offset;
          before[at] = ~contents[at]!;
        }
      } else {
        await present.read(range.offset, before, "bulk");
        onPresent(range.offset, before);
      }
      for (const { from, to } of differingParts(contents, before))
        yield { offset: range.offset + from, contents: contents.subarray(from, to) };
      // Cached data is read at once, so yield to the guests' requests.
      await setImmediate();
    }
  }
}
