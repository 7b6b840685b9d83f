/**
 * Keeps a VM's layers in its backup folder, each written once. The images name their base images by these file names, so
 * `qemu-img` reads them there.
 */

import { lstatSync } from "node:fs";
import { rm, utimes } from "node:fs/promises";
import { join } from "node:path";
import { fileLayerOf, type Layer, layerName, layersOf } from "../../../protocol/layers.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { isZero } from "../../../storage/blocks/digests.ts";
import { LayerWriter, PIECE_BYTES, storedSha256, WrongLayer } from "../../../storage/blocks/layer-file.ts";
import { NbdClient } from "../../../storage/nbd/client.ts";
import { sumsOf } from "../../../storage/sums/block-sum.ts";
import { SumFile } from "../../../storage/sums/sum-file.ts";
import type { SumSeal } from "../../../storage/sums/sum-seal.ts";
import { unnamedAmong } from "../../data/domains/layers/unused-layers.ts";
import { isSound } from "../../formats/backup/folder-check.ts";
import { sumFilesOf } from "../../formats/backup/folder-files.ts";
import type { TakeSpace } from "../../formats/backup/image-blocks.ts";
import type { Scrubbed } from "./folder-scrub.ts";

/** This modification time marks a layer as verified. Any write removes the mark, and so do most copy tools. */
const CHECKED_AT = new Date("2000-01-01T00:00:00Z");

/** A layer that the daemon serves under its file name. `below`: the name of the next layer in its chain. */
type ServedLayer = Layer & { below?: string };

type Source = { socketPath: string; take: TakeSpace };

/**
 * Copies the layer into the folder, unless it is there with the right contents. `scrubbed`: what this backup's check has
 * found in it. `isReplaced`: the folder had a damaged one.
 */
export async function keepLayer(
  folder: string,
  layer: ServedLayer,
  { scrubbed, ...source }: Source & { scrubbed: Scrubbed | undefined },
): Promise<{ readBytes: number; seal: SumSeal; isReplaced: boolean }> {
  const path = join(folder, layerName(layer));
  await rm(sumFilesOf(path)[1], { force: true });
  const found = lstatSync(path, { throwIfNoEntry: false });
  if (found?.isFile() && found.size === layer.sizeBytes) {
    const isTrusted = scrubbed !== undefined && isSound(scrubbed) && found.mtimeMs === CHECKED_AT.getTime();
    const seal =
      isTrusted && scrubbed.sums.seal.unknown === "" ? scrubbed.sums.seal : await sumLayer(path, layer);
    if (seal !== undefined) return { readBytes: 0, seal, isReplaced: false };
  }
  const readBytes = await copyLayer(path, layer, source);
  const seal = await sumLayer(path, layer);
  if (seal === undefined)
    throw Object.assign(new Error(`${path} reads back other data than was written to it`), { code: "EIO" });
  return { readBytes, seal, isReplaced: found !== undefined };
}

/** Returns the number of bytes read. */
async function copyLayer(path: string, layer: ServedLayer, { socketPath, take }: Source): Promise<number> {
  const exportName = layerName(layer);
  const source = await NbdClient.connect({ unixPath: socketPath }, { exportName });
  try {
    const writer = await LayerWriter.open(path, layer);
    const keptBytes = writer.offset;
    try {
      while (!writer.isComplete) {
        const piece = await source.read(
          writer.offset,
          Math.min(PIECE_BYTES, layer.sizeBytes - writer.offset),
        );
        if (!isZero(piece)) take(piece.length);
        await writer.write(piece);
      }
      await writer.finish(layer.below);
    } catch (error) {
      if (!(error instanceof WrongLayer) || keptBytes === 0) throw error;
      // The partial file of an earlier attempt was damaged and has been deleted, so start again.
      return await copyLayer(path, layer, { socketPath, take });
    } finally {
      await writer.close();
    }
    return layer.sizeBytes - keptBytes;
  } finally {
    source.destroy();
  }
}

type Settings = { config: string };

/**
 * Deletes the layers of the `former` states that neither the `present` one, nor an `older` one, nor another image in the
 * folder needs. Keeps a CD or kernel that the present backup lacks although its settings name it, and returns a note for each.
 */
export async function dropLayers(
  folder: string,
  { former, present, older }: { former: readonly Settings[]; present: Settings; older: readonly Settings[] },
): Promise<string[]> {
  const formerLayers = [
    ...new Map(former.flatMap(layersOf).map((layer) => [layerName(layer), layer])).values(),
  ];
  const kept = new Set(older.flatMap(layersOf).map(layerName));
  const lacked = formerLayers
    .filter((layer) => "file" in layer)
    .filter((layer) => !kept.has(layerName(layer)))
    .filter(({ file }) => present.config.includes(JSON.stringify(file)) && !fileLayerOf(present, file));
  const needed = new Set([...kept, ...[...layersOf(present), ...lacked].map(layerName)]);
  const spare = formerLayers.map(layerName).filter((name) => !needed.has(name));
  for (const name of spare) await rm(sumFilesOf(join(folder, name))[0], { force: true });
  for (const path of unnamedAmong(spare.map((name) => join(folder, name)))) await rm(path, { force: true });
  return lacked.map(
    (layer) =>
      `${layer.file} is missing on the host; its last backup stays in ${join(folder, layerName(layer))} until you delete it`,
  );
}

/** Writes the sums of the layer's blocks, so that a check can read a part. Returns undefined if its SHA-256 is wrong. */
async function sumLayer(path: string, { sha256, sizeBytes }: Layer): Promise<SumSeal | undefined> {
  const sums = SumFile.create(sumFilesOf(path)[1], { sizeBytes, isZero: true });
  try {
    const onPiece = (offset: number, piece: Uint8Array): void =>
      sums.set(offset / BLOCK_SIZE_BYTES, sumsOf(piece));
    if ((await storedSha256(path, { onPiece })) !== sha256) return undefined;
    await markChecked(path);
    return await sums.seal();
  } finally {
    await sums.close();
  }
}

/** Ignores the error: the file may be another user's, and the next backup then hashes it again. */
function markChecked(path: string): Promise<void> {
  return utimes(path, CHECKED_AT, CHECKED_AT).catch(() => undefined);
}
