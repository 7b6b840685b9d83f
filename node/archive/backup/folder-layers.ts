/**
 * Keeps a VM's layers in its backup folder, each written once. The images name their base images by these file names, so
 * `qemu-img` reads them there.
 */

import { lstatSync } from "node:fs";
import { rm, utimes } from "node:fs/promises";
import { join } from "node:path";
import { type Layer, layerName, layersOf } from "../../../protocol/layers.ts";
import { isZero } from "../../../storage/blocks/digests.ts";
import { hashOf, LayerWriter, PIECE_BYTES } from "../../../storage/blocks/layer-file.ts";
import { NbdClient } from "../../../storage/nbd/client.ts";
import type { TakeSpace } from "../../data/backup/image-blocks.ts";
import { unnamedAmong } from "../../data/domains/layers/unused-layers.ts";

/** The modification time of a layer whose contents were checked. Any write changes it, and so do most ways to copy it. */
const CHECKED_AT = new Date("2000-01-01T00:00:00Z");

/** A layer that the daemon serves under its file name. `below`: the name of the next layer in its chain. */
type ServedLayer = Layer & { below?: string };

/** Copies the layer into the folder, unless it is there with the right contents. Returns the number of bytes read. */
export async function keepLayer(
  folder: string,
  layer: ServedLayer,
  { socketPath, take }: { socketPath: string; take: TakeSpace },
): Promise<number> {
  const exportName = layerName(layer);
  const path = join(folder, exportName);
  if (await isIntact(path, layer)) return 0;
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
    } finally {
      await writer.close();
    }
    await markChecked(path);
    return layer.sizeBytes - keptBytes;
  } finally {
    source.destroy();
  }
}

/** Deletes the layers of the former backup that neither the present one nor another image in the folder needs. */
export async function dropLayers(
  folder: string,
  { former, present }: { former: { config: string }; present: { config: string } },
): Promise<void> {
  const needed = new Set(layersOf(present).map(layerName));
  const spare = layersOf(former)
    .map(layerName)
    .filter((name) => !needed.has(name));
  for (const path of unnamedAmong(spare.map((name) => join(folder, name)))) await rm(path, { force: true });
}

async function isIntact(path: string, { sha256, sizeBytes }: Layer): Promise<boolean> {
  const found = lstatSync(path, { throwIfNoEntry: false });
  if (!found?.isFile() || found.size !== sizeBytes) return false;
  if (found.mtimeMs === CHECKED_AT.getTime()) return true;
  if ((await hashOf({ path })).digest("hex") !== sha256) return false;
  await markChecked(path);
  return true;
}

/** Ignores the error: the file may be another user's, and the next backup then hashes it again. */
function markChecked(path: string): Promise<void> {
  return utimes(path, CHECKED_AT, CHECKED_AT).catch(() => undefined);
}
