/** The base images and CDs of libvirt's VMs: what the layer store (data/domains/layers) needs of libvirt and its QEMUs. */

import { existsSync, readdirSync, readFileSync, readlinkSync } from "node:fs";
import { basename, join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { quietly } from "../../../protocol/errors.ts";
import { fileLayerOf, formatOfLayerName, layerName } from "../../../protocol/layers.ts";
import { nodeOfPath } from "../../../storage/files/file-identity.ts";
import type { ListedChain } from "../backing-chain.ts";
import type { FileUse, GuestChain, ManagedOverlays, ReadOnlyFiles } from "../layer-support.ts";
import { backingNodeOf, formatNodeOf } from "../qmp/libvirt-disks.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import { parseLibvirtConfig } from "./config.ts";
import { isAbsent, type LibvirtConnections } from "./connections.ts";
import { disksOf } from "./disks.ts";
import { fingerprintOf, isDrive, mediaOf } from "./drives.ts";
import type { Libvirt } from "./libvirt.ts";
import { unlessRefused } from "./libvirt-error.ts";
import { filesInUse } from "./used-files.ts";
import {
  attributeAt,
  changedAt,
  elementsAt,
  parseXml,
  treeOf,
  writeXml,
  type XmlElement,
  type XmlTree,
} from "./xml.ts";

export type LibvirtLayersDeps = {
  libvirt: Libvirt;
  qmp: LibvirtConnections;
  host: { imageFolder: string };
  /** The folder under which the host's paths are looked up; `/` except in tests. */
  root?: string;
};

const JOB = "sojourn-layer";
const JOB_POLL_MS = 20;

export class LibvirtLayers implements ReadOnlyFiles, ManagedOverlays {
  readonly #deps: LibvirtLayersDeps;
  /** Callers that come at the same time, as for the disks of one VM, share one listing. */
  #listing: Promise<FileUse[]> | undefined;

  constructor(deps: LibvirtLayersDeps) {
    this.#deps = deps;
  }

  get folder(): string {
    return this.#deps.host.imageFolder;
  }

  async list(config: string): Promise<{ file: string; path: string }[]> {
    const { uuid, media = {} } = parseLibvirtConfig(config);
    const files = Object.keys(media).map((file) => ({ file, path: readableCd(uuid, file) }));
    return files.filter(({ path }) => existsSync(path));
  }

  hasOwn(config: string, file: string): Promise<boolean> {
    return hasCd(config, file, this.#deps.root);
  }

  async chainOf(config: string, disk: string): Promise<GuestChain> {
    const { uuid } = parseLibvirtConfig(config);
    const xml = await unlessRefused(this.#deps.libvirt.xml(uuid), "noDomain");
    const listed = (xml === undefined ? undefined : listedChains(xml).get(disk)) ?? {
      files: [],
      isComplete: false,
    };
    const open = new Set(descriptorsOf(uuid).map((link) => quietly(() => nodeOfPath(link))));
    return { listed, ...(open.size > 0 && { hasOpen: (path) => open.has(nodeOfPath(path)) }) };
  }

  async nameBacking(config: string, image: { path: string; backing: string }): Promise<boolean> {
    const lease = await this.#deps.qmp.acquire(parseLibvirtConfig(config).uuid).catch((error: unknown) => {
      if (!isAbsent(error)) throw error;
    });
    if (lease === undefined) return false;
    try {
      return await writeBackingName(lease.client, image);
    } finally {
      lease.release();
    }
  }

  filesInUse(): Promise<FileUse[]> {
    this.#listing ??= filesInUse(this.#deps.libvirt).finally(() => {
      this.#listing = undefined;
    });
    return this.#listing;
  }

  async unusedAmong(layers: readonly string[]): Promise<string[]> {
    if (!layers.some((path) => existsSync(path))) return [...layers];
    try {
      const used = new Set((await this.filesInUse()).map(({ path }) => path));
      return layers.filter((path) => !used.has(path));
    } catch {
      // libvirt does not answer, so any layer in its folder may be in use.
      return layers.filter((path) => path !== join(this.folder, basename(path)));
    }
  }
}

/**
 * Makes QEMU rewrite the backing file's name in an open image. Returns false if QEMU does not have the image open. Uses
 * a stream job with the backing file as its base, which copies nothing and then writes the name. QEMU's
 * `change-backing-file` would record a raw backing file as qcow2.
 */
async function writeBackingName(
  qmp: QmpClient,
  { path, backing }: { path: string; backing: string },
): Promise<boolean> {
  const nodes = await qmp.execute("query-named-block-nodes", { flat: true });
  const format = formatNodeOf(nodes, path);
  if (format === undefined) return false;
  const base = format.ro === false ? await backingNodeOf(qmp, nodes, format) : undefined;
  if (base === undefined) throw new Error(`the guest does not use ${path} as a disk with a backing file`);
  await qmp.execute("block-stream", {
    "job-id": JOB,
    device: format["node-name"]!,
    "base-node": base,
    "backing-file": backing,
    // Newer versions of libvirt have no node for the format raw. QEMU would then record the format "file".
    ...(base.endsWith("storage") && { "backing-mask-protocol": true }),
  });
  while ((await qmp.execute("query-jobs")).some(({ id }) => id === JOB)) await pause(JOB_POLL_MS);
  return true;
}

/** Returns each disk's backing chain from the VM's XML, by disk name. */
export function listedChains(xml: string): Map<string, ListedChain> {
  return new Map(disksOf(parseXml(xml)).map(({ name, element }) => [name, listedChain(element)]));
}

function listedChain(disk: XmlTree): ListedChain {
  const files: { path: string; format: string }[] = [];
  for (let [lower] = elementsAt(disk, "backingStore"); lower; [lower] = elementsAt(lower, "backingStore")) {
    if (lower.children.length === 0) return { files, isComplete: true };
    const path = attributeAt(lower, "file", "source") || attributeAt(lower, "dev", "source");
    if (path === "") break;
    files.push({ path, format: attributeAt(lower, "type", "format") });
  }
  return { files, isComplete: false };
}

/**
 * Returns a path by which the CD can be read. `virt-install --cloud-init` deletes its CD once the guest has started, but
 * the guest's QEMU still has it open.
 */
export function readableCd(uuid: string, path: string): string {
  if (existsSync(path)) return path;
  return (
    descriptorsOf(uuid).find((link) => quietly(() => readlinkSync(link)) === `${path} (deleted)`) ?? path
  );
}

/** True if this host has the VM's CD itself, at the same path as the host that wrote the settings. */
async function hasCd(config: string, path: string, root = "/"): Promise<boolean> {
  const found = await fingerprintHere(path, root);
  return found !== undefined && found === parseLibvirtConfig(config).media?.[path];
}

function fingerprintHere(path: string, root: string): Promise<string | undefined> {
  // A file that cannot be read is of no use to the guest, so the CD is sent.
  return fingerprintOf(join(root, path)).catch(() => undefined);
}

/** True if the VM's CD is missing on this host and will not be sent as a layer. */
export async function lacksCd(config: string, path: string, root = "/"): Promise<boolean> {
  return fileLayerOf({ config }, path) === undefined && !(await hasCd(config, path, root));
}

/**
 * Returns a function that rewrites the CD paths in a VM's XML to point to their layers. It keeps the other host's path
 * only if this host has the same CD at that path. A CD of `own`, the VM's last definition here, gets its former path again.
 */
export async function cdsHere(
  config: string,
  {
    imageFolder,
    root = "/",
    own,
  }: { imageFolder: string; root?: string | undefined; own?: XmlElement | undefined },
): Promise<(xml: string) => string> {
  const { layers = [], media } = parseLibvirtConfig(config);
  const former = new Map<string | undefined, string>();
  for (const { path } of own === undefined ? [] : mediaOf(own)) {
    if (formatOfLayerName(basename(path)) === undefined) former.set(await fingerprintHere(path, root), path);
  }
  former.delete(undefined);
  const paths = new Map<string, string>();
  for (const layer of layers) {
    if (!("file" in layer)) continue;
    const isLayer = formatOfLayerName(basename(layer.file)) !== undefined;
    const isHere = await hasCd(config, layer.file, root);
    const usual = isHere ? layer.file : join(imageFolder, layerName(layer));
    const path = isHere && !isLayer ? usual : (former.get(media?.[layer.file]) ?? usual);
    if (path !== layer.file) paths.set(layer.file, path);
  }
  const withLayer = (source: XmlTree): XmlTree => {
    const file = paths.get(source.attributes.file ?? "");
    const { pool: _pool, volume: _volume, ...others } = source.attributes;
    return file === undefined ? source : treeOf("source", { ...others, file }, source.children);
  };
  const inDrive = (disk: XmlTree): XmlTree => (isDrive(disk) ? changedAt(disk, ["source"], withLayer) : disk);
  return (xml) => (paths.size === 0 ? xml : writeXml(changedAt(parseXml(xml), ["devices", "disk"], inDrive)));
}

/** Returns the paths under /proc of the files that the VM's QEMU has open; none if it has no QEMU that can be seen. */
function descriptorsOf(uuid: string): string[] {
  const isQemu = (pid: string): boolean =>
    quietly(() => readFileSync(`/proc/${pid}/cmdline`, "latin1"))?.includes(`\0-uuid\0${uuid}\0`) ?? false;
  const folders = readdirSync("/proc")
    .filter((name) => /^\d+$/.test(name) && isQemu(name))
    .map((pid) => `/proc/${pid}/fd`);
  return folders.flatMap((folder) =>
    (quietly(() => readdirSync(folder)) ?? []).map((fd) => join(folder, fd)),
  );
}
