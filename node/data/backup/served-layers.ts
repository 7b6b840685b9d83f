/** Opens a VM's layers for a backup. A backup of an overlay is worthless without its base images. */

import { diskLayersOf, layerName, layersOf, type UsedLayer, withLayers } from "../../../protocol/layers.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { ServedPoint } from "../../ipc/reader-side.ts";
import type { HostLayers } from "../domains/layers/host-layers.ts";
import type { DiskSnapshot } from "./disk-snapshot.ts";
import { readImage } from "./image-blocks.ts";
import type { Reading } from "./reading.ts";

type Served = NonNullable<ServedPoint["layers"]>[number];

/** `config`: the VM's settings without CDs and kernels that this host has no layers of, because it has its own. */
type OpenLayers = { config: string; layers: Served[]; stores: DiskSnapshot["vbds"] };

/** The stores are closed when the backup ends. Throws LAYER_MISSING, LAYER_CHANGED. */
export async function openLayers(
  hostLayers: HostLayers,
  domain: DomainRecord,
  backup: Pick<Reading<unknown>, "defer">,
): Promise<OpenLayers> {
  if (diskLayersOf(domain).length > 0) await hostLayers.placeBases(domain);
  const found: UsedLayer[] = [];
  const layers: Served[] = [];
  const stores: DiskSnapshot["vbds"][number][] = [];
  for (const layer of layersOf(domain)) {
    const path = await hostLayers.store.find(layer);
    if (path === undefined && "file" in layer) continue;
    if (path === undefined) throw new Error(`${layerName(layer)} has just been changed or deleted`);
    found.push(layer);
    const name = layerName(layer);
    if (stores.some((open) => open.name === name)) continue;
    const { sha256, format, sizeBytes } = layer;
    const store = readImage(path, sizeBytes);
    backup.defer(() => store.close());
    stores.push({ name, store });
    const chain = "disk" in layer ? diskLayersOf(domain, layer.disk).map(layerName) : [];
    const below = chain[chain.indexOf(name) + 1];
    layers.push({
      file: name,
      sha256,
      format,
      sizeBytes,
      isBase: "disk" in layer,
      ...(below !== undefined && { below }),
    });
  }
  const isAll = found.length === layersOf(domain).length;
  return { config: isAll ? domain.config : withLayers(domain.config, found), layers, stores };
}
