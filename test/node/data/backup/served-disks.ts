/** Serves disks from memory as the daemon does for a backup, and backs them up into a real folder. */

import { hash, randomBytes } from "node:crypto";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { BackupFolder } from "../../../../node/archive/backup/backup-folder.ts";
import type { Backup } from "../../../../node/contract/api.ts";
import { writtenExtents } from "../../../../node/data/domains/disks/generation-contexts.ts";
import { writeSparse } from "../../../../node/formats/backup/image-blocks.ts";
import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { type DiskLayer, layerName, withLayers } from "../../../../protocol/layers.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../../protocol/units.ts";
import { ExportRegistry } from "../../../../storage/nbd/export-registry.ts";
import { CHANGED_CONTEXT, DAMAGED_CONTEXT } from "../../../../storage/nbd/metadata-contexts.ts";
import { NbdServer } from "../../../../storage/nbd/server.ts";
import { MemoryBlockStore } from "../../../storage/blocks/memory-block-store.ts";

export const MIB = 1 << 20;

type Disk = { bytes: Buffer; changed: BlockBitmap };

/** `beforeCommit` runs when all is read. The other fields replace what the daemon would say. */
type Run = Partial<Backup> & { isWhole?: boolean; nowMs?: number; keep?: string; beforeCommit?(): void };

export class ServedDisks {
  readonly disks = new Map<string, Disk>();
  readonly #layers = new Map<string, Disk & { layer: DiskLayer }>();
  /** The offsets of the blocks that are reported as damaged, on every disk. */
  readonly damaged = new Set<number>();
  statusRequests = 0;
  #number = 0;

  add(name: string, sizeBytes: number): this {
    this.disks.set(name, {
      bytes: Buffer.alloc(sizeBytes),
      changed: BlockBitmap.full(blockCountOf(sizeBytes)),
    });
    return this;
  }

  /** Gives the disk `root` a base image. Returns its file name. */
  addLayer(bytes: Buffer): string {
    const layer: DiskLayer = {
      disk: "root",
      sha256: hash("sha256", bytes),
      sizeBytes: bytes.length,
      format: "raw",
    };
    this.#layers.set(layerName(layer), {
      layer,
      bytes,
      changed: BlockBitmap.full(blockCountOf(bytes.length)),
    });
    return layerName(layer);
  }

  write(name: string, offset: number, data: Buffer | number): void {
    const { bytes, changed } = this.disks.get(name)!;
    const length = (typeof data === "number" ? randomBytes(data) : data).copy(bytes, offset);
    changed.addRange(offset / BLOCK_SIZE_BYTES, blockCountOf(length));
  }

  contents(name: string): Buffer {
    return Buffer.from(this.disks.get(name)!.bytes);
  }

  /** Does what `sojourn backup --to` does. Returns the notes for the user. */
  async backUp(
    path: string,
    { isWhole, nowMs = Date.now(), keep, beforeCommit, ...told }: Run = {},
  ): Promise<string[]> {
    const folder = await BackupFolder.open(path);
    const sockets = mkdtempSync(join(tmpdir(), "sj-nbd-"));
    const server = new NbdServer({ exports: await this.#exports() });
    try {
      const socketPath = join(sockets, "nbd");
      await server.listen({ unixPath: socketPath });
      await folder.scrub({ nowMs });
      const since = isWhole ? undefined : folder.base?.point;
      const backup = { ...this.#next(socketPath), ...(since !== undefined && { since }), ...told };
      folder.spareNewer(backup);
      await folder.read(backup, keep);
      beforeCommit?.();
      const notes = await folder.commit(backup);
      for (const disk of this.disks.values()) disk.changed = new BlockBitmap(disk.changed.blockCount);
      return notes;
    } catch (error) {
      throw folder.explained(error);
    } finally {
      await folder.close();
      await server.stop();
      rmSync(sockets, { recursive: true });
    }
  }

  async #exports(): Promise<ExportRegistry> {
    const exports = new ExportRegistry();
    for (const [name, { bytes, changed }] of [...this.disks, ...this.#layers]) {
      const store = new MemoryBlockStore({ sizeBytes: bytes.length });
      await writeSparse(store, { offset: 0, contents: bytes }, () => undefined);
      const extentsOf = (offset: number, length: number) => writtenExtents([changed], { offset, length });
      const damaged = new BlockBitmap(changed.blockCount);
      for (const offset of this.damaged) damaged.add(offset / BLOCK_SIZE_BYTES);
      const damageOf = (offset: number, length: number) => {
        this.statusRequests += 1;
        return writtenExtents([damaged], { offset, length });
      };
      const contexts = () => [
        { name: CHANGED_CONTEXT, extentsOf },
        { name: DAMAGED_CONTEXT, extentsOf: damageOf },
      ];
      exports.add({
        name,
        description: name,
        store,
        contexts,
        readOnly: true,
        canMultiConn: true,
        listed: true,
      });
    }
    return exports;
  }

  #next(socketPath: string): Backup {
    this.#number += 1;
    const layers = [...this.#layers.values()].map(({ layer }) => layer);
    return {
      domain: "d1",
      name: "web",
      point: `1.${this.#number}`,
      takenAt: new Date(Date.UTC(2026, 0, this.#number)).toISOString(),
      generation: 1,
      source: "copy",
      settings: { hypervisor: "wasm", memoryBytes: 4 * MIB, config: withLayers("{}", layers) },
      layers: layers.map((layer) => ({ ...layer, file: layerName(layer), isBase: true, uri: "" })),
      socketPath,
      vbds: [...this.disks].map(([name, { bytes }]) => {
        return { name, format: "raw", sizeBytes: bytes.length, changedBytes: 0, uri: "" };
      }),
    };
  }
}
