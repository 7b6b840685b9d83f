/**
 * Writes a VM's layers to an export file, and reads them from one. In the file they count as further disks, and come
 * before the blocks of the real ones.
 */

import { layerName, useOf } from "../../../protocol/layers.ts";
import type { DomainDescription } from "../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../protocol/units.ts";
import { isZero } from "../../../storage/blocks/digests.ts";
import { piecesOf, WrongLayer } from "../../../storage/blocks/layer-file.ts";
import { NodeError } from "../../errors/errors.ts";
import type { HostLayers } from "../domains/layers/host-layers.ts";
import { type StoredLayersDeps, storeLayer } from "../layers/stored-layers.ts";
import type { ImportSource, Trailer } from "./file-link.ts";
import { layersInFile, PIECE_BYTES_MAX, type Piece, type PieceHead } from "./format.ts";

/**
 * Returns the pieces of the VM's layers; one without data stands for zeroes that the file leaves out. `kept`: by a piece's
 * `vbd`, the offset up to which an earlier attempt has written. Throws LAYER_MISSING, LAYER_CHANGED.
 */
export async function* layerPieces(
  { store }: Pick<HostLayers, "store">,
  domain: Pick<DomainDescription, "name" | "config" | "vbds">,
  kept: ReadonlyMap<number, number>,
): AsyncGenerator<{ piece: Piece | undefined; leftBytes: number }> {
  const layers = layersInFile(domain);
  let leftBytes = layers.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0);
  for (const [index, layer] of layers.entries()) {
    const vbd = domain.vbds.length + index;
    const facts = { domain: domain.name, use: useOf(layer) };
    const path = await store.find(layer);
    if (path === undefined) throw new NodeError("LAYER_MISSING", facts);
    let offset = Math.min(kept.get(vbd) ?? 0, layer.sizeBytes);
    leftBytes -= offset;
    for await (const data of piecesOf({ path }, { offset, pieceBytes: () => PIECE_BYTES_MAX })) {
      const runs = [{ start: offset / BLOCK_SIZE_BYTES, count: blockCountOf(data.length) }];
      offset += data.length;
      leftBytes -= data.length;
      yield { piece: isZero(data) ? undefined : { vbd, runs, zeroes: [], data }, leftBytes };
    }
    if (!(await store.has({ layer, path }))) throw new NodeError("LAYER_CHANGED", { ...facts, path });
  }
}

/** Reads the pieces of an export file one by one. */
export class PieceCursor {
  readonly #file: ImportSource;
  #pieces: readonly PieceHead[] | Trailer = [];
  #index = 0;

  constructor(file: ImportSource) {
    this.#file = file;
  }

  /** Returns the present piece, or the trailer at the file's end. */
  async head(): Promise<PieceHead | Trailer> {
    while (!("isIntact" in this.#pieces) && this.#index >= this.#pieces.length)
      [this.#pieces, this.#index] = [await this.#file.next(), 0];
    return "isIntact" in this.#pieces ? this.#pieces : this.#pieces[this.#index]!;
  }

  /** Returns the blocks of the piece that `head` has returned; undefined if they are damaged. */
  data(): Promise<Uint8Array | undefined> {
    return this.#file.data(this.#index);
  }

  advance(): void {
    this.#index++;
  }
}

/**
 * Stores the layers at the cursor that this host lacks, and moves the cursor past all layers. Returns false if one is
 * damaged, which only happens when a file is salvaged.
 */
export async function importLayers(
  deps: StoredLayersDeps,
  domain: DomainDescription,
  cursor: PieceCursor,
): Promise<boolean> {
  const inFile = layersInFile(domain);
  if (inFile.length === 0) return true;
  const { layers } = deps.domains;
  const needed = await layers.neededBy(domain);
  await layers.claim(domain.id, needed);
  let isWhole = true;
  for (const [index, layer] of inFile.entries()) {
    const vbd = domain.vbds.length + index;
    const placed = needed.find((each) => layerName(each.layer) === layerName(layer));
    try {
      const read = (offset: number) => contentsAt(cursor, { vbd, offset, sizeBytes: layer.sizeBytes });
      if (placed !== undefined) await storeLayer(deps, placed, read);
    } catch (error) {
      if (!(error instanceof WrongLayer || error instanceof DamagedPiece)) throw error;
      isWhole = false;
    }
    while (await pieceOf(cursor, vbd)) cursor.advance();
  }
  return isWhole;
}

/** What was written before this piece stays, and the rest of the layer can come over the network. */
class DamagedPiece extends Error {}

async function pieceOf(cursor: PieceCursor, vbd: number): Promise<PieceHead | undefined> {
  const head = await cursor.head();
  return "isIntact" in head || head.vbd !== vbd ? undefined : head;
}

/** Yields a layer's bytes from `offset` on, with the zeroes that the file leaves out. */
async function* contentsAt(
  cursor: PieceCursor,
  { vbd, offset, sizeBytes }: { vbd: number; offset: number; sizeBytes: number },
): AsyncGenerator<Uint8Array> {
  let at = offset;
  function* zeroesUntil(end: number): Generator<Uint8Array> {
    for (; at < end; at = Math.min(end, at + PIECE_BYTES_MAX))
      yield new Uint8Array(Math.min(PIECE_BYTES_MAX, end - at));
  }
  for (let head = await pieceOf(cursor, vbd); head; cursor.advance(), head = await pieceOf(cursor, vbd)) {
    const { start: first = 0, count = 0 } = head.runs[0] ?? {};
    const start = first * BLOCK_SIZE_BYTES;
    if (start + count * BLOCK_SIZE_BYTES <= at) continue;
    const data = await cursor.data();
    if (data === undefined) throw new DamagedPiece();
    yield* zeroesUntil(start);
    yield data.subarray(at - start);
    at = start + data.length;
  }
  const next = await cursor.head();
  if ("isIntact" in next && !next.isIntact) throw new DamagedPiece();
  yield* zeroesUntil(sizeBytes);
}
