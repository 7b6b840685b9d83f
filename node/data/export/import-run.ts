/**
 * Puts an export file (offline seeding) into this host's copy of the VM. The import acts as the sender of a recovery
 * point (POINTS.md §22), so it gets the same checks and undo log: an older copy stays usable until the file has arrived
 * completely. Blocks that the copy has already are not read from the file; that is how an interrupted import continues.
 */

import { randomUUID } from "node:crypto";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { toError } from "../../../protocol/errors.ts";
import {
  DIGESTS_PER_MESSAGE_MAX,
  HASH_REGION_BLOCKS,
  POINTS_PROTOCOL,
  PROTOCOL_VERSION,
} from "../../../protocol/limits.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { digestOf } from "../../../storage/blocks/digests.ts";
import type { ImportSource } from "../../formats/export/file-link.ts";
import type { Contents, Ending, Piece, PieceHead } from "../../formats/export/format.ts";
import { channelPair } from "../../transport/channel-pair.ts";
import type { IncomingPoints } from "../replicas/incoming-points.ts";
import { PointTalk } from "../replication/point-talk.ts";
import { digestAt, eachBlock, hasAny, noBlocksOf, piecesOf } from "../transfer/block-sets.ts";
import { Several } from "../transfer/several.ts";
import { PieceCursor } from "./file-layers.ts";

/**
 * The result of an import. `isWhole`: the copy now equals the file's recovery point. `writtenBytes`: the data that the
 * copy lacked.
 */
export type Imported = { isWhole: boolean; writtenBytes: number };

type Wish = {
  contents: Contents;
  ending: Ending | undefined;
  file: ImportSource;
  /** Stores the layers at the cursor. Returns false if one is damaged. */
  takeLayers(cursor: PieceCursor): Promise<boolean>;
};

const PIECES_AT_ONCE = 8;
const REGIONS_AT_ONCE = 256;

/** Throws PointRefused if this host does not take the copy, and the file's errors. */
export async function importFile(
  points: Pick<IncomingPoints, "receiveFromFile">,
  request: Wish,
): Promise<Imported> {
  const { source, domain } = request.contents;
  const [sender, receiver] = channelPair(POINTS_PROTOCOL, [
    { host: source },
    { host: `${source}'s replica` },
  ]);
  // A receiver that fails aborts the channel, and the sender then throws.
  const received = points.receiveFromFile(receiver).catch((error: unknown) => receiver.abort(toError(error)));
  const talk = new PointTalk(sender, {
    vbdSizesBytes: domain.vbds.map(({ sizeBytes }) => sizeBytes),
    pack: async (frame) => frame,
    peerHas: () => undefined,
  });
  try {
    return await new ImportRun(talk, request).run();
  } finally {
    await Promise.all([sender.closing, receiver.closing]);
    sender.lose();
    // Wait until the receiver has closed the copy, because the next import or recovery point may open it at once.
    await received;
  }
}

class ImportRun {
  readonly #talk: PointTalk;
  readonly #request: Wish;
  readonly #storing = new Several();
  /** Per disk: the blocks that the file has named so far. */
  readonly #seen: readonly BlockBitmap[];
  /** Per disk: true if this host had no copy, so that all blocks are zero at first. */
  #isNew: readonly boolean[] = [];
  #ticket = 0;
  #writtenBytes = 0;

  constructor(talk: PointTalk, request: Wish) {
    this.#talk = talk;
    this.#request = request;
    this.#seen = noBlocksOf(request.contents.domain.vbds);
  }

  async run(): Promise<Imported> {
    const { contents, ending, file, takeLayers } = this.#request;
    const { domain, generation } = contents;
    const { copies } = await this.#talk.begin({
      type: "begin",
      version: PROTOCOL_VERSION,
      migration: randomUUID(),
      generation,
      domain,
      dataBytes: ending?.dataBytes ?? 0,
    });
    this.#isNew = copies.map(({ kind }) => kind === "none");
    const cursor = new PieceCursor(file);
    const hasLayers = await takeLayers(cursor);
    let next = await cursor.head();
    for (; !("isIntact" in next); cursor.advance(), next = await cursor.head())
      await this.#take(next, cursor);
    await this.#storing.below(1);
    if (!next.isIntact || ending === undefined) return { isWhole: false, writtenBytes: this.#writtenBytes };
    // The file is intact, so the usual cause is damage in the part that an interrupted import has left.
    if (!hasLayers)
      throw new Error(
        "a base image or CD did not match its checksum, and was deleted; run the import again, and if it fails again, export the VM again",
      );
    for (const [vbd, isNew] of this.#isNew.entries()) if (!isNew) await this.#clearRest(vbd);
    await this.#storing.below(1);
    if (ending.isFrozen) await this.#talk.tell({ type: "frozen" });
    await this.#talk.point({ type: "point", generation, number: ending.number, atMs: ending.atMs });
    return { isWhole: true, writtenBytes: this.#writtenBytes };
  }

  async #take(piece: PieceHead, cursor: PieceCursor): Promise<void> {
    const { vbd, runs, zeroes } = piece;
    const seen = this.#seen[vbd];
    if (seen === undefined)
      throw new Error("a base image or CD is at an unexpected position in the export file");
    const all = [...runs, ...zeroes];
    // Messages are written concurrently, so wait for earlier writes before sending the same block again.
    if (all.some((run) => hasAny(seen, run))) await this.#storing.below(1);
    for (const { start, count } of all) seen.addRange(start, count);
    if (!this.#isNew[vbd] && (await this.#has(piece))) return;
    const data = await cursor.data();
    if (data !== undefined) await this.#store({ vbd, runs, zeroes, data });
  }

  /** Whether the copy has the piece already. Scattered blocks are not compared: writing them costs less. */
  async #has({ vbd, runs, zeroes, digests }: PieceHead): Promise<boolean> {
    const blocks = [...eachBlock(runs)];
    const start = Math.min(...blocks);
    const count = Math.max(...blocks) + 1 - start;
    if (zeroes.length > 0 || count > DIGESTS_PER_MESSAGE_MAX) return false;
    const present = await this.#talk.hashes({ type: "ask-hashes", vbd, level: "block", start, count });
    return blocks.every((block, index) => digestAt(present, block - start).equals(digestAt(digests, index)));
  }

  async #store(piece: Piece): Promise<void> {
    this.#writtenBytes += piece.data.length;
    this.#storing.add(
      this.#talk.blocks({ type: "blocks", ticket: ++this.#ticket, purpose: "precopy", ...piece }),
    );
    await this.#storing.below(PIECES_AT_ONCE);
  }

  /** Zeroes the copy's blocks that are not in the file, unless they are zero already. */
  async #clearRest(vbd: number): Promise<void> {
    const seen = this.#seen[vbd]!;
    const rest = BlockBitmap.full(seen.blockCount);
    rest.subtract(seen);
    const stale = new BlockBitmap(seen.blockCount);
    const zeroRegion = digestOf(Buffer.alloc(HASH_REGION_BLOCKS * BLOCK_SIZE_BYTES));
    for (let block = rest.next(); block !== undefined; ) {
      const start = Math.floor(block / HASH_REGION_BLOCKS);
      const unnamed = (seen.next(start * HASH_REGION_BLOCKS) ?? seen.blockCount) - start * HASH_REGION_BLOCKS;
      const count = Math.min(REGIONS_AT_ONCE, Math.floor(unnamed / HASH_REGION_BLOCKS));
      if (count === 0) await this.#findStale(vbd, start, stale);
      else {
        const present = await this.#talk.hashes({ type: "ask-hashes", vbd, level: "region", start, count });
        for (let index = 0; index < count; index++)
          if (!digestAt(present, index).equals(zeroRegion)) await this.#findStale(vbd, start + index, stale);
      }
      const end = (start + Math.max(1, count)) * HASH_REGION_BLOCKS;
      block = end < rest.blockCount ? rest.next(end) : undefined;
    }
    stale.intersect(rest);
    for (const zeroes of piecesOf(stale))
      await this.#store({ vbd, runs: [], zeroes, data: new Uint8Array() });
  }

  /** Adds to `stale` the blocks of a region that are not zero in the copy. A short last block is always added. */
  async #findStale(vbd: number, region: number, stale: BlockBitmap): Promise<void> {
    const start = region * HASH_REGION_BLOCKS;
    const count = Math.min(HASH_REGION_BLOCKS, stale.blockCount - start);
    const zeroBlock = digestOf(Buffer.alloc(BLOCK_SIZE_BYTES));
    const present = await this.#talk.hashes({ type: "ask-hashes", vbd, level: "block", start, count });
    for (let index = 0; index < count; index++)
      if (!digestAt(present, index).equals(zeroBlock)) stale.add(start + index);
  }
}
