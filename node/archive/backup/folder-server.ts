/** Serves one state of a backup folder over NBD, read-only. This needs no daemon. */

import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { layerName, layersOf } from "../../../protocol/layers.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { ExportRegistry } from "../../../storage/nbd/export-registry.ts";
import { NbdServer } from "../../../storage/nbd/server.ts";
import { nbdUri, type ServedState } from "../../contract/backup-steps.ts";
import type { CloseLater } from "../../system/closing.ts";
import type { FolderSource } from "./folder-source.ts";

/** Only this process's user can open the socket. Each read is compared with its checksums. */
export async function serveFolder(source: FolderSource, later: CloseLater): Promise<ServedState> {
  const { name, point, atMs, vbds, settings, notes } = await source.describe();
  const sockets = await mkdtemp(join(tmpdir(), "sojourn-nbd-"));
  later({ close: () => rm(sockets, { recursive: true, force: true }) });
  const [exports, unixPath] = [new ExportRegistry(), join(sockets, "nbd")];
  const serve = (name: string, store: BlockStore): { uri: string; sizeBytes: number } => {
    exports.add({ name, description: name, store, readOnly: true, canMultiConn: true, listed: true });
    return { uri: nbdUri(name, unixPath), sizeBytes: store.sizeBytes };
  };
  const disks = vbds.flatMap(({ name, format, isLeftOut }, vbd) =>
    isLeftOut ? [] : { name, format, ...serve(name, source.stores[vbd]!) },
  );
  const bases = new Map(
    layersOf(settings).flatMap((layer) => ("disk" in layer ? [[layerName(layer), layer]] : [])),
  );
  const layers = [...source.layers].flatMap(([file, store]) => {
    const base = bases.get(file);
    return base === undefined ? [] : { file, format: base.format, isBase: true, ...serve(file, store) };
  });
  const server = new NbdServer({ exports });
  later({ close: () => server.stop() });
  await server.listen({ unixPath });
  return { name, point, takenAt: new Date(atMs).toISOString(), vbds: disks, layers, notes };
}
