import {
  diskLayersOf,
  layerName,
  layersOf,
  type UsedLayer,
  useOf,
  withLayers,
} from "../../../protocol/layers.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { ReadOnlyStore } from "../../../storage/blocks/read-only-store.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { NodeError } from "../../errors/errors.ts";
import { readImage } from "../../formats/backup/image-blocks.ts";
import type { ServedPoint } from "../../ipc/reader-side.ts";
import { type HostLayers, ignoreDamage } from "../domains/layers/host-layers.ts";
import type { DiskSnapshot } from "./disk-snapshot.ts";
import type { Reading } from "./reading.ts";

type Served = NonNullable<ServedPoint["layers"]>[number];

/** The layers that a backup serves. `config`: the VM's settings, minus any CD or kernel that is not served. */
type OpenLayers = {
  config: string;
  layers: Served[];
  stores: DiskSnapshot["vbds"];
  warning: string | undefined;
};

/** The stores are closed when the backup ends. Throws LAYER_MISSING, LAYER_CHANGED. */
export async function openLayers(
  hostLayers: HostLayers,
  domain: DomainRecord,
  backup: Pick<Reading<unknown>, "defer" | "throwIfEnding">,
): Promise<OpenLayers> {
  if (diskLayersOf(domain).length > 0) await hostLayers.placeBases(domain).catch(ignoreDamage);
  // `find` knows only files that were hashed, and a replica's host may have the VM's CD or kernel as a file of its own.
  await hostLayers.fileLayers(domain).catch(() => undefined);
  let warning: string | undefined;
  const found: UsedLayer[] = [];
  const layers: Served[] = [];
  const stores: DiskSnapshot["vbds"][number][] = [];
  for (const layer of layersOf(domain)) {
    const sound = await hostLayers.store.find(layer);
    // Do not fail yet for a damaged layer: the backup folder may already have an intact copy.
    const path = sound ?? hostLayers.store.damagedFiles(layer)[0];
    if (path === undefined && "file" in layer) {
      warning ??= `the backup lacks ${useOf(layer)}, because this host has no file with its contents`;
      continue;
    }
    if (path === undefined) throw hostLayers.store.lackOf(domain.name, layer);
    const { message, remedy } = new NodeError("LAYER_DAMAGED", {
      domain: domain.name,
      use: useOf(layer),
      path,
    });
    if (sound === undefined) warning = `${message}; ${remedy}`;
    found.push(layer);
    const name = layerName(layer);
    if (stores.some((open) => open.name === name)) continue;
    const { sha256, format, sizeBytes } = layer;
    const store = new CheckedLayer(readImage(path, sizeBytes), async () => {
      if (await hostLayers.store.reread({ layer, path }, { onRead: () => backup.throwIfEnding() })) return;
      throw new Error(`${message} (${remedy})`);
    });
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
  return { config: isAll ? domain.config : withLayers(domain.config, found), layers, stores, warning };
}

/** Checks the whole layer before its first byte is served. Most backups read no layer, because their folder has it. */
class CheckedLayer extends ReadOnlyStore {
  readonly #file: BlockStore;
  readonly #check: () => Promise<void>;
  #checked: Promise<void> | undefined;

  constructor(file: BlockStore, check: () => Promise<void>) {
    super(file.sizeBytes);
    this.#file = file;
    this.#check = check;
  }

  async read(offset: number, target: Uint8Array, purpose?: "bulk"): Promise<void> {
    await this.#checkOnce();
    await this.#file.read(offset, target, purpose);
  }

  async extents(offset: number, length: number): Promise<Awaited<ReturnType<BlockStore["extents"]>>> {
    await this.#checkOnce();
    return this.#file.extents(offset, length);
  }

  close(): Promise<void> {
    return this.#file.close();
  }

  #checkOnce(): Promise<void> {
    this.#checked ??= this.#check();
    return this.#checked;
  }
}
