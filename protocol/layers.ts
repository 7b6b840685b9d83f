/**
 * Says which layers a VM has. A layer is a read-only file that is named by its contents: the base image of a qcow2
 * disk, a CD, or a kernel. It travels to a host once, and all VMs there share it (PROTOCOL.md §10.8).
 *
 * A VM's settings list its layers, in `layers`.
 */

export type LayerFormat = "raw" | "qcow2";

export type Layer = { sha256: string; sizeBytes: number; format: LayerFormat };

/** A base image of the disk `disk`. The settings list a disk's layers from the top of its chain to the bottom. */
export type DiskLayer = Layer & { disk: string };

/** A layer that holds a CD or a kernel. `file` is the CD's path or the kernel's name in the VM's settings. */
export type FileLayer = Layer & { file: string };

export type UsedLayer = DiskLayer | FileLayer;

/** A VM has at most this many layers, and a disk at most `CHAIN_LENGTH_MAX`. */
export const LAYERS_MAX = 512;
export const CHAIN_LENGTH_MAX = 64;

const LAYER_NAME = /^sojourn-layer-[0-9a-f]{64}\.(raw|qcow2)$/;
const HASH_IN_NAME = /(?<=sojourn-layer-)[0-9a-f]{64}/g;
const TOLD_DIGITS = 16;

/** Returns the layer's file name, which is the same on every host. */
export function layerName({ sha256, format }: Pick<Layer, "sha256" | "format">): string {
  return `sojourn-layer-${sha256}.${format}`;
}

/** Returns the format of the layer with this file name; undefined if no layer can have the name. */
export function formatOfLayerName(name: string): LayerFormat | undefined {
  return LAYER_NAME.exec(name)?.[1] as LayerFormat | undefined;
}

/**
 * Returns the VM's base images, CDs and kernels, from the field `layers` of its settings. Leaves out an entry with a
 * malformed hash or format, because these become a file name. The hypervisor's adapter checks the rest.
 */
export function layersOf({ config }: { config: string }): readonly UsedLayer[] {
  if (!config.includes('"layers"')) return [];
  try {
    const { layers } = JSON.parse(config) as { layers: UsedLayer[] };
    return layers.filter((layer) => LAYER_NAME.test(layerName(layer)));
  } catch {
    // The adapter reports what is wrong with the settings.
    return [];
  }
}

/** Returns the base images of all disks, or of one disk. A disk's direct backing file comes first. */
export function diskLayersOf(domain: { config: string }, disk?: string): DiskLayer[] {
  return layersOf(domain).filter(
    (layer): layer is DiskLayer => "disk" in layer && (disk === undefined || layer.disk === disk),
  );
}

/** Returns the file name of the layer that the disk's header names; undefined if the disk has no base image. */
export function baseNameOf(domain: { config: string }, disk: string): string | undefined {
  const [layer] = diskLayersOf(domain, disk);
  return layer && layerName(layer);
}

/** Returns the layer with the contents of a CD or a kernel; undefined if the settings have none for it. */
export function fileLayerOf(domain: { config: string }, file: string): FileLayer | undefined {
  return layersOf(domain).find((layer): layer is FileLayer => "file" in layer && layer.file === file);
}

/** Describes what the VM uses the layer for, for messages. */
export function useOf(layer: UsedLayer): string {
  return "disk" in layer ? `a base image of ${layer.disk}` : layer.file;
}

/** Returns `config` with its setting `layers` set to `layers`, or removed if there are none. */
export function withLayers(config: string, layers: readonly UsedLayer[]): string {
  if (layers.length === 0 && !config.includes('"layers"')) return config;
  const { layers: _before, ...settings } = JSON.parse(config.trim() || "{}") as Record<string, unknown>;
  return JSON.stringify(layers.length === 0 ? settings : { ...settings, layers });
}

/** Removes the CD and kernel layers from the VM's settings. Base images stay. */
export function withoutFileLayers<Domain extends { config: string }>(domain: Domain): Domain {
  return { ...domain, config: withLayers(domain.config, diskLayersOf(domain)) };
}

/**
 * Returns a prefix of a layer's SHA-256, padded with zeroes. The prefix lets a host check whether it has the layer. The
 * full hash would also let it attach the layer to its own VMs.
 */
export function maskedHash(sha256: string): string {
  return sha256.slice(0, TOLD_DIGITS).padEnd(sha256.length, "0");
}

/** Masks the hash in each layer's file name within a text. */
export function withMaskedNames(text: string): string {
  return text.replaceAll(HASH_IN_NAME, maskedHash);
}

/** Returns the VM with each layer's hash changed by `change`, also in file names. */
export function withHashes<Domain extends { config: string }>(
  domain: Domain,
  change: (sha256: string) => string,
): Domain {
  const layers = layersOf(domain).map((layer) => ({ ...layer, sha256: change(layer.sha256) }));
  if (layers.length === 0) return domain;
  return {
    ...domain,
    config: withLayers(domain.config, layers).replaceAll(HASH_IN_NAME, (hash) => change(hash)),
  };
}
