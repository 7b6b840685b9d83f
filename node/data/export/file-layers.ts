/**
 * Writes a VM's layers to an export file, and reads them from one. In the file they count as further disks, and come
 * before the blocks of the real ones.
 */

import { createHash, type Hash } from "node:crypto";
import { layerName, useOf } from "../../../protocol/layers.ts";
import type { DomainDescription } from "../../../protocol/messages.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../protocol/units.ts";
import { isZero } from "../../../storage/blocks/digests.ts";
import { piecesOf, WrongLayer } from "../../../storage/blocks/layer-file.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ImportSource, Trailer } from "../../formats/export/file-link.ts";
import {
  blockDigests,
  layersInFile,
  PIECE_BYTES_MAX,
  type Piece,
  type PieceHead,
} from "../../formats/export/format.ts";
import type { HostLayers } from "../domains/layers/host-layers.ts";
import { type StoredLayersDeps, storeLayer } from "../layers/stored-layers.ts";

/** The part of a layer that an export file already contains: its end offset, and a hash of its pieces. */
export class LayerPart {
  end = 0;
  readonly #hash: Hash = createHash("sha256");

  add({ runs: [run], digests }: Pick<PieceHead, "runs" | "digests">): void {
    this.end = (run!.start + run!.count) * BLOCK_SIZE_BYTES;
    this.#hash.update(`${this.end} `).update(digests);
  }

  equals(other: LayerPart): boolean {
    return this.#hash.copy().digest().equals(other.#hash.copy().digest());
  }
}

/**
 * Returns the pieces of the VM's layers; one without data stands for bytes that need not be written. `kept`: by a piece's
 * `vbd`, what an earlier attempt has written. Throws LAYER_MISSING, LAYER_CHANGED, LAYER_DAMAGED.
 */
export async function* layerPieces(
  { store }: Pick<HostLayers, "store">,
  domain: Pick<DomainDescription, "name" | "config" | "vbds">,
  kept: ReadonlyMap<number, LayerPart>,
): AsyncGenerator<{ piece: Piece | undefined; leftBytes: number }> {
  const layers = layersInFile(domain);
  let leftBytes = layers.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0);
  for (const [index, layer] of layers.entries()) {
    const vbd = domain.vbds.length + index;
    const path = await store.find(layer);
    if (path === undefined) throw store.lackOf(domain.name, layer);
    const inFile = kept.get(vbd) ?? new LayerPart();
    const expected = new LayerPart();
    const hash = createHash("sha256");
    let offset = 0;
    for await (const data of piecesOf({ path }, { pieceBytes: () => PIECE_BYTES_MAX })) {
      const runs = [{ start: offset / BLOCK_SIZE_BYTES, count: blockCountOf(data.length) }];
      const [isKept, hasData] = [offset < inFile.end, !isZero(data)];
      hash.update(data);
      if (isKept && hasData) expected.add({ runs, digests: blockDigests(data) });
      offset += data.length;
      leftBytes -= data.length;
      yield { piece: hasData && !isKept ? { vbd, runs, zeroes: [], data } : undefined, leftBytes };
    }
    if (hash.digest("hex") !== layer.sha256) {
      await store.reread({ layer, path });
      const code = store.sha256BeforeDamage(path) === undefined ? "LAYER_CHANGED" : "LAYER_DAMAGED";
      throw new NodeError(code, { domain: domain.name, use: useOf(layer), path });
    }
    if (!inFile.equals(expected))
      throw new NodeError("COURIER_FILE", {
        file: "the file of the earlier attempt",
        reason: `${useOf(layer)} was damaged when it was exported`,
        remedy: "delete the file, and export the VM again",
      });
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
 * damaged, in the file or in the part that an earlier import has left.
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

/** A piece of a layer is damaged in the file. The pieces before it are kept, and the rest can come over the network. */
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
