/** Copies the disks and layers of a restore from their source to new files. */

import { truncate, writeFile } from "node:fs/promises";
import { toType } from "../../../protocol/command-text.ts";
import { formatOfLayerName, layerName } from "../../../protocol/layers.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { syncPath, WrongLayer } from "../../../storage/blocks/layer-file.ts";
import { coverClusters } from "../../../storage/blocks/qcow2-layout.ts";
import { reservedBytesOf } from "../../../storage/blocks/reserved-space.ts";
import { type Reserve, SpaceMeter, spaceAt } from "../../../storage/files/free-space.ts";
import { allocateInFull } from "../../../storage/files/full-allocation.ts";
import { isMissing } from "../../../storage/files/missing.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import { contentsOf, createImage, type TakeSpace, writeSparse } from "../../formats/backup/image-blocks.ts";
import { type CloseLater, closing } from "../../system/closing.ts";
import { qemuImg } from "../../system/run.ts";
import { formatSize } from "../../system/sizes.ts";
import { openCopy } from "../attachment/copy-attachment.ts";
import { qcow2SizeOf } from "../domains/disks/qcow2-vbds.ts";
import { type StoredLayersDeps, storeLayer } from "../layers/stored-layers.ts";
import type { Plan, PlannedDisk } from "./restore-plan.ts";
import {
  digestsOfPiece,
  PIECE_BYTES,
  type RestoreSource,
  rangeOfPiece,
  unpackPiece,
  WINDOW_PIECES,
} from "./restore-source.ts";

/** Enough to keep a link with high latency busy. */
const PIECES_AT_ONCE = 16;
/** The new file is synced after this many pieces, so that unwritten data does not crowd out the guests' page cache. */
const SYNC_EVERY_PIECES = 256;

export type Fetch = {
  source: RestoreSource;
  /** True if the source is on another host. Then the data that the VM's disks have already is taken from them. */
  isRemote: boolean;
  reserves: readonly Reserve[];
  signal: AbortSignal;
  progress: { doneBytes: number; totalBytes: number };
};

/** Puts the VM's layers where its restored disks need them. `offered`: the names of those that the source has. */
export async function fetchLayers(
  deps: StoredLayersDeps,
  { record, disks, untouched }: Plan,
  { source, signal, offered }: Pick<Fetch, "source" | "signal"> & { offered: readonly string[] },
): Promise<void> {
  const { layers } = deps.domains;
  const needed = await layers.neededBy(record, [...disks, ...untouched]);
  await layers.claim(record.id, needed);
  for (const placed of needed) {
    const { layer } = placed;
    const name = layerName(layer);
    async function* read(from: number): AsyncGenerator<Uint8Array> {
      if (!offered.includes(name)) throw layers.store.lackOf(record.name, layer);
      for (let offset = from; offset < layer.sizeBytes; offset += PIECE_BYTES) {
        signal.throwIfAborted();
        yield await source.readLayer!(name, offset);
      }
    }
    // Skip a CD or a kernel that neither the source nor this host has. The plan has warned of it.
    const isLost = "file" in layer && !offered.includes(name) && !(await layers.store.find(layer));
    if (isLost) continue;
    await storeLayer(deps, { ...placed, restored: record.id }, read).catch((error: unknown) => {
      throw error instanceof WrongLayer
        ? new Error(
            `${name} in the backup is damaged: ${error.message}; replace it by the file of this name in another backup or on another host`,
          )
        : error;
    });
  }
}

export async function fetchDisks(disks: readonly PlannedDisk[], fetch: Fetch): Promise<void> {
  const { source, progress } = fetch;
  const pieces: number[][] = [];
  for (const { index, sizeBytes } of disks) {
    const found: number[] = [];
    for (let first = 0; first * PIECE_BYTES < sizeBytes; first += WINDOW_PIECES)
      found.push(...(await source.pieces(index, first)));
    pieces.push(found);
    progress.totalBytes += found.length * PIECE_BYTES;
  }
  for (const [at, disk] of disks.entries())
    await closing((later) => fetchDisk(disk, pieces[at]!, fetch, later));
  await source.confirm();
}

/** Gives each new file all of its space, if the file that it replaces is preallocated. Returns notes for the user. */
export async function reserveAsBefore(disks: readonly PlannedDisk[], signal: AbortSignal): Promise<string[]> {
  const notes: string[] = [];
  for (const { name, present, place, staged, format, isFixed } of disks) {
    if (present === undefined || isFixed || isMissing(place)) continue;
    const reservedBytes = reservedBytesOf(place, { isQcow2: format === "qcow2" });
    if (reservedBytes === 0) continue;
    const sizeBytes = Math.max(reservedBytes, sizeOfPath(staged));
    const problem = await allocateInFull([{ path: staged, sizeBytes }], () => !signal.aborted);
    signal.throwIfAborted();
    if (problem?.kind !== "full") continue;
    const remedy = toType`fallocate --keep-size --length ${`${sizeBytes}`} ${place}`;
    notes.push(
      `${name} was preallocated, and is sparse now for lack of space: free some, then run ${remedy}`,
    );
  }
  return notes;
}

async function fetchDisk(
  disk: PlannedDisk,
  pieces: readonly number[],
  fetch: Fetch,
  later: CloseLater,
): Promise<void> {
  const { source, signal, progress } = fetch;
  const { index, staged, format, sizeBytes, isPadded } = disk;
  if (disk.isLeftOut && format === "qcow2") return createEmptyQcow2(disk);
  const take = meterAt(staged, fetch.reserves);
  const image = later(await createImage(staged, disk));
  const present = fetch.isRemote ? openPresent(disk, later) : undefined;
  const copy = async (piece: number): Promise<void> => {
    const range = rangeOfPiece(piece, sizeBytes);
    // Concurrent guest writes are harmless: the same buffer is hashed and then reused.
    const known = present && (await contentsOf(present, range).catch(() => undefined));
    const packed = await source.read(index, piece, known && (await digestsOfPiece(known, sizeBytes)));
    await writeSparse(
      image,
      { offset: range.offset, contents: unpackPiece(packed, range.length, known) },
      take,
    );
    progress.doneBytes += PIECE_BYTES;
  };
  let next = 0;
  const work = async (): Promise<void> => {
    try {
      while (next < pieces.length) {
        signal.throwIfAborted();
        const at = next++;
        await copy(pieces[at]!);
        if ((at + 1) % SYNC_EVERY_PIECES === 0) await image.flush();
      }
    } finally {
      next = pieces.length;
    }
  };
  for (const result of await Promise.allSettled(Array.from({ length: PIECES_AT_ONCE }, work)))
    if (result.status === "rejected") throw result.reason;
  if (format === "qcow2") {
    if (isPadded) coverClusters(staged, sizeBytes);
    else await truncate(staged, sizeBytes);
    // Throws if the file is no qcow2 image, or names another file than its layer.
    qcow2SizeOf(staged, 0, disk.layer);
  }
  await image.flush();
}

async function createEmptyQcow2({ staged, sizeBytes, layer }: PlannedDisk): Promise<void> {
  const base = layer === undefined ? [] : ["-u", "-b", layer, "-F", formatOfLayerName(layer)!];
  // Create the file first, so that only the daemon's user can read it.
  await writeFile(staged, "", { flag: "wx", mode: 0o600 });
  await qemuImg(["create", "-q", "-f", "qcow2", ...base, staged, `${sizeBytes}`]);
  await syncPath(staged);
}

/** Returns undefined if the VM has no such disk, or its file is missing or damaged. */
function openPresent({ present, format }: PlannedDisk, later: CloseLater): BlockStore | undefined {
  try {
    return present && later(openCopy({ ...present, ...(format === "qcow2" && { isQcow2: true }) }));
  } catch {
    return undefined;
  }
}

/** Keeps the writes to `path` out of the space that has to stay free for the guests. */
export function meterAt(path: string, reserves: readonly Reserve[]): TakeSpace {
  const meter = new SpaceMeter(() => spaceAt(path, reserves).spareBytes);
  return (bytes) => {
    if (meter.take(bytes)) return;
    const reserve = formatSize(spaceAt(path, reserves).reserveBytes);
    throw new Error(
      `there is no room for ${path}: a restore needs space for the restored data beside the present disks, and ${reserve} must stay free for the guests`,
    );
  };
}
