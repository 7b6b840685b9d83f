/**
 * Writes the disks of one of this host's VMs to an export file:
 *
 *    compare what an earlier attempt has written ──▶ write the layers ──▶ copy a snapshot (`snapshot/`)
 *
 * The VM's recovery points and backups go on meanwhile. A stopped VM must stay stopped.
 */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { blockCountOf, byteRangeOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { allocatedNonZeroBlocks } from "../../../storage/blocks/digests.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { FaultPoints } from "../../errors/fault-points.ts";
import type { ExportTarget } from "../../formats/export/file-link.ts";
import { blockDigests, layersInFile, type PieceHead } from "../../formats/export/format.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { copySnapshot } from "../snapshot/copy-snapshot.ts";
import type { Disks } from "../snapshot/disks.ts";
import { checkerOf, type SnapshotDeps, type SnapshotFacts, type SnapshotRequest } from "../snapshot/take.ts";
import { bytesOf, digestAt, eachBlock, hasAny, noBlocksOf } from "../transfer/block-sets.ts";
import type { Blocks } from "../transfer/copy.ts";
import { LayerPart, layerPieces } from "./file-layers.ts";

export type ExportDeps = SnapshotDeps & {
  faults: Pick<FaultPoints, "point">;
  domains: Pick<HostDomains, "layers">;
};

/** The snapshot is taken when no more than this is left, or when the guest writes faster than the file grows. */
const SNAPSHOT_BYTES_MAX = 64 << 20;
const PIECES_AT_ONCE = 4;
const PROGRESS_EVERY_MS = 2_000;

export class ExportRun {
  readonly #deps: ExportDeps;
  readonly #domain: DomainRecord;
  readonly #file: ExportTarget;
  readonly #signal: AbortSignal;
  /** Per disk: the blocks whose data is in the file. All other blocks count as zero. */
  readonly #inFile: readonly BlockBitmap[];
  /** How much of each layer an earlier attempt has written, keyed by the layer's `vbd` index in the file. */
  readonly #keptOfLayer = new Map<number, LayerPart>();
  /** The earliest time for the next progress report to the command. Infinite while the last report is unanswered. */
  #progressAtMs = 0;

  constructor(
    deps: ExportDeps,
    { domain, file, signal }: { domain: DomainRecord; file: ExportTarget; signal: AbortSignal },
  ) {
    this.#deps = deps;
    this.#domain = domain;
    this.#file = file;
    this.#signal = signal;
    this.#inFile = noBlocksOf(domain.vbds);
  }

  /** Returns the snapshot that the file contains, and the size of its data. */
  write(
    disks: Disks,
    request: Pick<SnapshotRequest, "quiesce" | "before">,
  ): Promise<SnapshotFacts & { dataBytes: number }> {
    const domain = this.#domain;
    return disks.hold(async () => {
      const writes = disks.writes.track();
      const checker = checkerOf(this.#deps, disks, { domain });
      try {
        const stores = domain.vbds.map((_, vbd) => disks.store(vbd));
        const blocks = await this.#lacking(
          stores.map((store, vbd) => checker?.searched(vbd, store) ?? store),
        );
        await this.#writeLayers(bytesOf(blocks));
        const facts = await copySnapshot(this.#deps, disks, {
          ...request,
          domain,
          checker,
          lacking: { blocks, writes },
          snapshotBytesMax: SNAPSHOT_BYTES_MAX,
          isLate: true,
          target: {
            piecesAtOnce: PIECES_AT_ONCE,
            beforeRead: async () => {
              await this.#deps.faults.point("source-point-exporting");
              this.#signal.throwIfAborted();
            },
            write: (vbd, piece, leftBytes) => this.#append(vbd, piece, leftBytes),
          },
        });
        return { ...facts, dataBytes: bytesOf(this.#inFile) };
      } finally {
        writes.stop();
        await checker?.close();
      }
    });
  }

  /** Returns the blocks in which the file differs from the disks. */
  async #lacking(stores: readonly BlockStore[]): Promise<readonly BlockBitmap[]> {
    const lacking: BlockBitmap[] = [];
    const leftBytes = stores.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0);
    for (const store of stores) {
      const allocated = await allocatedNonZeroBlocks(this.#watched(store, leftBytes));
      lacking.push(allocated ?? BlockBitmap.full(blockCountOf(store.sizeBytes)));
    }
    for (let kept = await this.#file.kept(); kept !== undefined; kept = await this.#file.kept()) {
      for (const piece of kept) {
        const { vbd } = piece;
        if (vbd < stores.length) await this.#compare(piece, stores[vbd]!, lacking[vbd]!);
        else {
          const part = this.#keptOfLayer.get(vbd) ?? new LayerPart();
          part.add(piece);
          this.#keptOfLayer.set(vbd, part);
        }
      }
    }
    return lacking;
  }

  /** Writes the VM's layers to the file. `diskBytes`: how much of the disks is left to write afterwards. */
  async #writeLayers(diskBytes: number): Promise<void> {
    if (layersInFile(this.#domain).length === 0) return;
    const pieces = layerPieces(this.#deps.domains.layers, this.#domain, this.#keptOfLayer);
    for await (const { piece, leftBytes } of pieces) {
      await this.#deps.faults.point("source-point-exporting");
      this.#signal.throwIfAborted();
      if (piece === undefined) this.#showProgress(leftBytes + diskBytes);
      else await this.#file.append(piece, leftBytes + diskBytes);
    }
  }

  /**
   * Wraps the store for the scan of a large disk, which takes long. The store shows progress, and throws once the
   * export is aborted, so that a migration need not wait.
   */
  #watched(store: BlockStore, leftBytes: number): BlockStore {
    return new Proxy(store, {
      get: (target, name) => {
        this.#signal.throwIfAborted();
        this.#showProgress(leftBytes);
        const value: unknown = Reflect.get(target, name);
        return typeof value === "function" ? value.bind(target) : value;
      },
    });
  }

  /** Call this while nothing is appended: the link to the command ends if it is silent for long (`file-socket.ts`). */
  #showProgress(leftBytes: number): void {
    const { clock } = this.#deps;
    if (clock.nowMs() < this.#progressAtMs) return;
    // Send no further report until this one is answered, so that the link to a suspended command still times out.
    this.#progressAtMs = Number.POSITIVE_INFINITY;
    const answered = (): void => {
      this.#progressAtMs = clock.nowMs() + PROGRESS_EVERY_MS;
    };
    // An error counts as an answer too: the next write to the file reports it.
    this.#file.progress(leftBytes).then(answered, answered);
  }

  /**
   * Compares a piece that an earlier attempt wrote to the file with the disk, and updates `lacking`. If several pieces
   * contain the same block, the last one counts.
   */
  async #compare(
    { vbd, runs, zeroes, digests }: PieceHead,
    store: BlockStore,
    lacking: BlockBitmap,
  ): Promise<void> {
    this.#signal.throwIfAborted();
    let index = 0;
    for (const run of runs) {
      const { offset, length } = byteRangeOf(run, store.sizeBytes);
      const data = Buffer.allocUnsafe(length);
      await store.read(offset, data, "bulk");
      const present = blockDigests(data);
      for (const block of eachBlock([run])) {
        if (digestAt(present, block - run.start).equals(digestAt(digests, index++))) lacking.delete(block);
        else lacking.add(block);
      }
      this.#inFile[vbd]!.addRange(run.start, run.count);
    }
    for (const { start, count } of zeroes) {
      lacking.addRange(start, count);
      this.#inFile[vbd]!.deleteRange(start, count);
    }
  }

  async #append(vbd: number, { runs, data, ...piece }: Blocks, leftBytes: number): Promise<void> {
    const inFile = this.#inFile[vbd]!;
    const zeroes = piece.zeroes.filter((run) => hasAny(inFile, run));
    for (const { start, count } of runs) inFile.addRange(start, count);
    for (const { start, count } of zeroes) inFile.deleteRange(start, count);
    if (runs.length + zeroes.length > 0) return this.#file.append({ vbd, runs, zeroes, data }, leftBytes);
    this.#showProgress(leftBytes);
    // Yield to the guest's requests, because reads from the page cache never do.
    await new Promise(setImmediate);
  }
}
