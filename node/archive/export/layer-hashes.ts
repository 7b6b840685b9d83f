/** Verifies the layers in an export file by hash. Record checksums miss damage that occurred before the export. */

import { createHash, type Hash } from "node:crypto";
import type { UsedLayer } from "../../../protocol/layers.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { type Contents, layersInFile, PIECE_BYTES_MAX, type PieceHead } from "../../formats/export/format.ts";

type Hashed = { layer: UsedLayer; hash: Hash; offset: number };

export class LayerHashes {
  readonly #diskCount: number;
  readonly #layers: Hashed[];
  readonly #zeroes = new Uint8Array(PIECE_BYTES_MAX);

  constructor({ domain }: Contents) {
    this.#diskCount = domain.vbds.length;
    this.#layers = layersInFile(domain).map((layer) => ({ layer, hash: createHash("sha256"), offset: 0 }));
  }

  /** Call this for each piece of the file, in their order. */
  add({ vbd, runs: [run] }: PieceHead, data: Uint8Array): void {
    const hashed = this.#layers[vbd - this.#diskCount];
    if (hashed === undefined || run === undefined) return;
    this.#addZeroes(hashed, run.start * BLOCK_SIZE_BYTES);
    hashed.hash.update(data);
    hashed.offset += data.length;
  }

  /** Returns a layer whose contents are wrong. Call this once, at the file's end. */
  damaged(): UsedLayer | undefined {
    for (const hashed of this.#layers) this.#addZeroes(hashed, hashed.layer.sizeBytes);
    return this.#layers.find(({ layer, hash }) => hash.digest("hex") !== layer.sha256)?.layer;
  }

  #addZeroes(hashed: Hashed, end: number): void {
    while (hashed.offset < end) {
      const zeroes = this.#zeroes.subarray(0, end - hashed.offset);
      hashed.hash.update(zeroes);
      hashed.offset += zeroes.length;
    }
  }
}
