/**
 * The layers of this host's VMs (protocol/layers.ts): makes them from a user's files, checks them before they are used,
 * and deletes them when nothing names them.
 */

import { existsSync, lstatSync, statSync } from "node:fs";
import { rmdir, stat } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import { toType } from "../../../../protocol/command-text.ts";
import {
  type DiskLayer,
  diskLayersOf,
  type FileLayer,
  layerName,
  layersOf,
  maskedHash,
  type UsedLayer,
  useOf,
  withLayers,
  withoutFileLayers,
} from "../../../../protocol/layers.ts";
import type { DomainDescription } from "../../../../protocol/messages.ts";
import { partOf, type ReadPace } from "../../../../storage/blocks/layer-file.ts";
import { readQcow2Header } from "../../../../storage/blocks/qcow2-header.ts";
import { lastNodeOf, nodeOfPath } from "../../../../storage/files/file-identity.ts";
import { unlessMissing } from "../../../../storage/files/missing.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { VbdRecord } from "../../../../storage/metadata/records.ts";
import { NodeError } from "../../../errors/errors.ts";
import { backingOf, type LowerFile, readChain } from "../../../hypervisors/backing-chain.ts";
import type { Hypervisor } from "../../../hypervisors/hypervisor.ts";
import type { DataDeps } from "../../deps.ts";
import type { ReceptionRoom } from "../../transfer/reception-room.ts";
import { newFileOf } from "../copies/arriving-places.ts";
import { isVbdName } from "../copies/copies.ts";
import type { LeftOverItem } from "../copies/left-over-items.ts";
import { LayerGate } from "../disks/gate/layer-gate.ts";
import { identified } from "../disks/vbd-identity.ts";
import { hasWholeSectors } from "../disks/vbd-size.ts";
import { LayerNotes } from "./layer-notes.ts";
import { LayerStore, type Placed } from "./layer-store.ts";
import { type Image, type Lower, Overlays } from "./overlays.ts";
import { unnamedAmong } from "./unused-layers.ts";

export type HostLayersDeps = DataDeps<"self" | "paths" | "log"> & {
  metadata: Pick<Metadata, "domains" | "vbds">;
  hypervisors: ReadonlyMap<string, Hypervisor>;
  /** Checks the free space before a layer is copied. If absent, the copy may use all of it. */
  room?: Pick<ReceptionRoom, "demand">;
};

export type LayeredDomain = Pick<DomainDescription, "id" | "name" | "hypervisor" | "config">;

/** The file of a VM's disk on this host. */
type DiskFile = { name: string; path: string };

/** A new disk that is an overlay, and the files below it, from the top. */
export type NewOverlay = { image: Image; lowers: readonly Lower[] };

type PlacedLayer = Placed & { layer: UsedLayer };

export class HostLayers {
  readonly store: LayerStore;
  readonly #deps: HostLayersDeps;
  readonly #notes: LayerNotes;
  readonly #overlays: Overlays;
  readonly #gate: LayerGate;
  /** The ids of the VMs whose layers are being received, once for each session. */
  readonly #arriving: string[] = [];

  constructor(deps: HostLayersDeps) {
    this.#deps = deps;
    this.#notes = new LayerNotes(deps.paths.dataDir, deps.log);
    this.#gate = new LayerGate({ ...deps, ownersOf: (path) => this.#ownersOf(path) });
    this.store = new LayerStore(this.#notes, {
      room: deps.room,
      gate: this.#gate,
      isForeign: (folder) =>
        [...deps.hypervisors.values()].some(
          ({ manager }) => manager !== undefined && dirname(manager.arrivingFile("", "")) === folder,
        ),
    });
    this.#overlays = new Overlays(this.store, this.#notes);
  }

  // The next methods make layers from a user's files.

  /**
   * Finds the overlays among the qcow2 images that a VM is to get as disks, and hashes the files below them. Writes to no
   * file of the user's. Throws HYPERVISOR_IMMOVABLE, VBD_BUSY, FILE_UNUSABLE.
   */
  async examine(domain: Omit<LayeredDomain, "id">, images: readonly DiskFile[]): Promise<NewOverlay[]> {
    const overlays: NewOverlay[] = [];
    for (const image of images.map((disk) => this.#imageOf(domain, disk))) {
      const lowers = existsSync(image.path) ? await this.#overlays.examine(image) : [];
      if (image.hypervisor.manager === undefined) await this.#refuseNoBase(image, lowers);
      if (lowers.length > 0) overlays.push({ image, lowers });
    }
    return overlays;
  }

  /**
   * Puts the layers beside the overlays, and makes the overlays name them. `giveBack` undoes that. Returns `vbds`, the VM's
   * new disks, with the identities that their files have afterwards.
   */
  async takeOver(
    id: string,
    {
      overlays,
      vbds,
      note,
    }: { overlays: readonly NewOverlay[]; vbds: VbdRecord[]; note(text: string): void },
  ): Promise<VbdRecord[]> {
    for (const { image, lowers } of overlays) {
      const chain = chainAt(
        image.path,
        lowers.map(({ layer }) => layer),
      );
      await this.claim(id, chain);
      for (const [index, placed] of [...chain.entries()].reverse()) {
        const { source } = lowers[index]!;
        if (await this.store.exclusive(placed.path, () => this.store.put(placed, source))) continue;
        const remedy = "try again when no program writes to the file any more";
        throw new NodeError("FILE_UNUSABLE", { path: source.path, reason: "the file just changed", remedy });
      }
      const before = await this.#overlays.takeOver(image, lowers[0]!);
      await this.#overlays.noteBitmaps(image, lowers);
      if (before !== undefined)
        note(
          `${image.path} now names its backing file ${before} as ${chain[0]!.path}; \`release\` undoes that`,
        );
    }
    return overlays.length === 0 ? vbds : Promise.all(vbds.map(identified));
  }

  /** Gives the disks' headers the backing files that they named before `takeOver`. Returns lines for the user. */
  async giveBack(domain: Omit<LayeredDomain, "id">, disks: readonly DiskFile[]): Promise<string[]> {
    const lines: string[] = [];
    for (const disk of disks) {
      const line = await this.#overlays.giveBack(this.#imageOf(domain, disk));
      if (line !== undefined) lines.push(line);
    }
    return lines;
  }

  /** Returns the layers of the CDs and kernels that the VM's settings name, with the contents that they have now. */
  async fileLayers({ hypervisor, config }: Omit<LayeredDomain, "id">): Promise<FileLayer[]> {
    const layers: FileLayer[] = [];
    for (const { file, path } of (await this.#hypervisor(hypervisor).files?.list(config)) ?? []) {
      // Use the hash from before any damage. Otherwise the damaged file would replace other hosts' intact copies.
      const sha256 = this.store.sha256BeforeDamage(path) ?? (await this.store.sha256Of({ path }));
      layers.push({ file, sha256, sizeBytes: statSync(path).size, format: "raw" });
    }
    return layers;
  }

  // The next methods check layers before they are used.

  /**
   * True if a file below the disk had persistent bitmaps, and was written to since. `virsh checkpoint-delete` does that to
   * the file below an external snapshot, and changes nothing that the guest reads. The disk then needs new layers.
   */
  hasRewrittenBitmaps(domain: LayeredDomain, { name, path }: DiskFile): boolean {
    return diskLayersOf(domain, name).length > 0 && this.#overlays.hasRewrittenBitmaps(path);
  }

  /**
   * Returns the settings of a VM of this host without the layers of disks that no longer have a backing file, as after
   * `virsh blockpull`. Throws LAYER_CHANGED, LAYER_MISSING or LAYER_DAMAGED for one of the others. With `isToSave`,
   * damage is no error: replicas and backups have their own layers, and matter most when this host's disk fails.
   */
  async checked(domain: LayeredDomain, { isToSave = false } = {}): Promise<string> {
    if (diskLayersOf(domain).length === 0) return domain.config;
    const disks = await this.#deps.metadata.vbds.list(domain.id);
    const overlays = disks.filter(
      ({ name, path }) => diskLayersOf(domain, name).length > 0 && !isOneFile(path),
    );
    const isUsed = (layer: UsedLayer): boolean =>
      "file" in layer || overlays.some(({ name }) => name === layer.disk);
    for (const disk of overlays) {
      const layers = diskLayersOf(domain, disk.name);
      try {
        await this.#refuseChangedInUse(domain, disk, layers);
        await this.#put(domain, chainAt(disk.path, layers).toReversed());
        await this.#refuseOtherChain(domain, disk, layers);
      } catch (error) {
        if (!isToSave) throw error;
        ignoreDamage(error);
      }
    }
    return withLayers(domain.config, layersOf(domain).filter(isUsed));
  }

  /**
   * Makes sure that the VM's layers lie where its hypervisor looks for them, with the right contents. `disks`: its files,
   * if they are not those of its records. Throws LAYER_MISSING, LAYER_CHANGED.
   */
  async place(domain: LayeredDomain, disks?: readonly DiskFile[]): Promise<void> {
    await this.#put(domain, await this.neededBy(domain, disks));
  }

  /**
   * Returns where this host needs the layers of a VM, which need not have arrived yet. Each comes after the layers below
   * it. Leaves out CDs and kernels that this host has itself. `isArriving`: another host can send the layers, so this
   * host's own file counts only if it has the same contents. Otherwise it may be a newer version of the VM's file.
   */
  async neededBy(
    domain: LayeredDomain,
    disks?: readonly DiskFile[],
    { isArriving = false } = {},
  ): Promise<PlacedLayer[]> {
    const needed: PlacedLayer[] = [];
    for (const placed of await this.#placesOf(domain, disks)) {
      const { layer } = placed;
      const { files } = this.#hypervisor(domain.hypervisor);
      const isOwn =
        "file" in layer && !existsSync(placed.path) && (await files?.hasOwn(domain.config, layer.file));
      const path = isOwn && isArriving ? files?.ownPath?.(layer.file) : undefined;
      if (!isOwn || (path !== undefined && !(await this.#hasContents(path, layer)))) needed.unshift(placed);
    }
    return needed;
  }

  /** The layer's hash is masked if another host only asks for a plan. */
  async #hasContents(path: string, { sha256, sizeBytes }: UsedLayer): Promise<boolean> {
    if (statSync(path).size !== sizeBytes) return false;
    const found = await this.store.sha256Of({ path });
    return sha256 === found || sha256 === maskedHash(found);
  }

  /**
   * Re-hashes the VM's base images on this host, even if their timestamps are unchanged. A damaged image may be
   * replaced by an intact local copy. Throws LAYER_DAMAGED, LAYER_CHANGED, LAYER_MISSING.
   */
  async verify(domain: LayeredDomain, pace?: ReadPace): Promise<void> {
    const bases = await this.#placesOf(withoutFileLayers(domain));
    for (const placed of bases)
      if (!(await this.store.reread(placed, pace))) await this.store.findSound(placed.layer, pace);
    await this.#put(domain, bases.toReversed());
  }

  /** Like `place`, for the base images alone. Returns their files by disk, each chain from the top. */
  async placeBases(domain: LayeredDomain): Promise<Map<string, LowerFile[]>> {
    const bases = await this.#placesOf(withoutFileLayers(domain));
    await this.#put(domain, bases.toReversed());
    const chains = new Map<string, LowerFile[]>();
    for (const { layer, path } of bases) {
      if ("disk" in layer)
        chains.set(layer.disk, [...(chains.get(layer.disk) ?? []), { path, format: layer.format }]);
    }
    return chains;
  }

  /** Returns the layers that another host would have to send for the VM, each once. Changes nothing. */
  async lackedBy(domain: LayeredDomain): Promise<UsedLayer[]> {
    const lacked = new Map<string, UsedLayer>();
    for (const placed of await this.neededBy(domain, undefined, { isArriving: true })) {
      const isHere = (await this.store.has(placed)) || (await this.store.find(placed.layer)) !== undefined;
      if (!isHere) lacked.set(placed.layer.sha256, placed.layer);
    }
    return [...lacked.values()];
  }

  // The next methods keep layers, and delete them.

  /** Keeps the layers until the VM is purged from this host. */
  async claim(id: string, layers: readonly PlacedLayer[]): Promise<void> {
    if (layers.length === 0) return;
    await this.#notes.change(({ claims }) => {
      for (const { layer, path } of layers) claims[id] = { ...claims[id], [path]: "disk" in layer };
    });
  }

  /** Runs `receive`. Meanwhile the VM's layers do not count as left over. */
  async whileArriving(id: string, receive: () => Promise<void>): Promise<void> {
    this.#arriving.push(id);
    try {
      await receive();
    } finally {
      this.#arriving.splice(this.#arriving.indexOf(id), 1);
    }
  }

  /**
   * Prepares the layers of `disks` for their life without Sojourn, at the paths that they will have. `isAll`: the VM itself
   * is released, with its CDs and kernels. Returns lines for the user.
   */
  async release(domain: LayeredDomain, disks: readonly DiskFile[], { isAll = true } = {}): Promise<string[]> {
    if (layersOf(domain).length === 0) return [];
    // A missing overlay may be on a file system that is not mounted. It needs its layers when it is back.
    const missing: DiskFile[] = [];
    for (const disk of disks.filter(({ name }) => diskLayersOf(domain, name).length > 0))
      if (!(await stat(disk.path).catch(unlessMissing))) missing.push(disk);
    const present = disks.filter((disk) => !missing.includes(disk));
    const lines = await this.giveBack(domain, present);
    for (const { path } of missing)
      lines.push(`${path} is missing, so its header still names Sojourn's base image`);
    const kept: string[] = [];
    for (const placed of await this.neededBy(domain, disks)) {
      const { layer, path } = placed;
      const disk = "disk" in layer ? disks.find(({ name }) => name === layer.disk) : undefined;
      const isUsed =
        "disk" in layer
          ? disk !== undefined && namesTop(domain, disk)
          : isAll && (await this.#usesFile(domain, path));
      if (disk !== undefined && missing.includes(disk)) kept.push(path);
      else if (isUsed && (await this.store.exclusive(path, () => this.store.put(placed)))) kept.push(path);
    }
    await this.#notes.change((notes) => {
      notes.released = [...new Set([...notes.released, ...kept])];
    });
    return [...lines, ...[...new Set(kept)].map((path) => `it needs ${path}, which Sojourn will not delete`)];
  }

  /**
   * Call this when the `former` files are no longer disks of the VM. Their headers name the user's backing files again,
   * and the layers that only they had are deleted, unless `keepsLayers` is set.
   */
  async letGo(
    domain: LayeredDomain,
    { former, keepsLayers }: { former: readonly DiskFile[]; keepsLayers: boolean },
  ): Promise<void> {
    const disks = (await this.#deps.metadata.vbds.list(domain.id)).map(({ path }) => nodeOfPath(path));
    const layers = (await this.#placesOf(domain)).map(({ path }) => nodeOfPath(path));
    for (const disk of former) {
      if (existsSync(disk.path) && [...disks, ...layers].includes(nodeOfPath(disk.path))) continue;
      const { layer } = this.#notes.now.headers[disk.path] ?? {};
      const isCommitted = layer !== undefined && disks.includes(nodeOfPath(join(dirname(disk.path), layer)));
      await this.#overlays.giveBack(this.#imageOf(domain, disk), { isUnchecked: isCommitted });
    }
    if (!keepsLayers) await this.keepOnly(domain.id, [domain]);
  }

  /** Deletes the VM's base images that none of these settings name, unless something else needs them. */
  async keepOnly(id: string, settings: readonly { config: string }[]): Promise<void> {
    const names = settings.flatMap((each) => diskLayersOf(each).map(layerName));
    const claims = Object.entries(this.#notes.now.claims[id] ?? {});
    const spare = claims.filter(([path, isBase]) => isBase && !names.includes(basename(path)));
    // Keep the claim to a layer that is still needed, so that a later call finds it.
    await this.#drop(
      id,
      await this.#unused(
        id,
        spare.map(([path]) => path),
      ),
    );
  }

  /** Call this when the VM's record and its own files are gone. Deletes its layers, unless something else names them. */
  async forget(id: string): Promise<void> {
    await this.#drop(id, Object.keys(this.#notes.now.claims[id] ?? {}));
  }

  /**
   * Lists the layers of VMs that have never arrived, and CDs and kernels that a VM of this host no longer has. `givenUp`:
   * the VMs whose disk files are left over.
   */
  async leftOver(givenUp: readonly string[] = []): Promise<LeftOverItem[]> {
    const found: LeftOverItem[] = [];
    for (const domain of Object.keys(this.#notes.now.claims)) {
      const { paths, reason } = await this.#spareClaims(domain, givenUp.includes(domain));
      const present = (await this.#unused(domain, paths))
        .flatMap((path) => [path, partOf(path)])
        .filter(existsSync);
      const files = present.map((path) => ({
        path,
        bytes: lstatSync(path).blocks * 512,
        generation: 0,
        reason,
      }));
      const remove = async (): Promise<string[]> => {
        // The VM may have begun to arrive since.
        const { paths: spare } = await this.#spareClaims(domain, false);
        await this.#drop(
          domain,
          paths.filter((path) => spare.includes(path)),
        );
        return present;
      };
      found.push({ kind: "layers", domain, files, remove });
    }
    return found;
  }

  /** True if the VM uses this layer of a CD or kernel. Its manager may have ejected a CD that its settings still name. */
  async #usesFile({ hypervisor }: LayeredDomain, path: string): Promise<boolean> {
    if (!existsSync(path)) return false;
    const unused = await this.#hypervisor(hypervisor).manager?.overlays.unusedAmong([path]);
    return (unused ?? []).length === 0;
  }

  async #spareClaims(id: string, isGivenUp: boolean): Promise<{ paths: string[]; reason: string }> {
    const { metadata, self } = this.#deps;
    const claims = Object.entries(this.#notes.now.claims[id] ?? {});
    const record = await metadata.domains.get(id);
    if (record === undefined) {
      // A VM with disk files here may be arriving. If it is not, its layers go together with those files.
      const mayArrive =
        this.#arriving.includes(id) || (!isGivenUp && (await metadata.vbds.list(id)).length > 0);
      const paths = mayArrive ? [] : claims.map(([path]) => path);
      return { paths, reason: "a base image, CD or kernel of a VM that has not arrived on this host" };
    }
    const files = record.owner === self ? claims.filter(([, isBase]) => !isBase) : [];
    const names = layersOf(record).map(layerName);
    const paths = files.map(([path]) => path).filter((path) => !names.some((name) => path.endsWith(name)));
    return { paths, reason: `a CD or a kernel that ${record.name} no longer has` };
  }

  /** Ends the VM's claims to these layers, and deletes those that nothing else names. */
  async #drop(id: string, paths: readonly string[]): Promise<void> {
    if (paths.length === 0) return;
    for (const path of await this.#unused(id, paths)) {
      await this.store.exclusive(path, async () => {
        // Another VM may have claimed the layer since.
        if (this.#isClaimed(path, id)) return;
        const isBase = this.#notes.now.claims[id]?.[path] === true;
        await this.#gate.remove(path, async () => isBase && this.store.isWritten(path));
      });
    }
    // Remove the folder of a deleted VM if only layers were left in it. Ignore errors: it is missing or not empty.
    if ((await this.#deps.metadata.vbds.list(id)).length === 0)
      await rmdir(this.#deps.paths.domainFolder(id)).catch(() => undefined);
    await this.#notes.change(({ claims }) => {
      for (const path of paths) delete claims[id]?.[path];
      if (Object.keys(claims[id] ?? {}).length === 0) delete claims[id];
    });
  }

  /** Returns those of the layers that nothing needs, except for the VM `id`. */
  async #unused(id: string, paths: readonly string[]): Promise<string[]> {
    let unused = paths.filter((path) => !this.#isClaimed(path, id));
    if (unused.length === 0) return [];
    const disks = await this.#deps.metadata.vbds.list();
    unused = unused.filter((path) => disks.every((disk) => disk.path !== path));
    for (const record of await this.#deps.metadata.domains.list()) {
      if (record.id === id || !this.#deps.hypervisors.has(record.hypervisor)) continue;
      const named = (await this.#placesOf(record)).map(({ path }) => path);
      unused = unused.filter((path) => !named.includes(path));
    }
    for (const { manager } of this.#deps.hypervisors.values())
      unused = (await manager?.overlays.unusedAmong(unused)) ?? unused;
    return unnamedAmong(unused);
  }

  /** Returns the VMs of this host whose disks lie on the layer, also one that was released. */
  async #ownersOf(path: string): Promise<{ id: string; name: string }[]> {
    const { metadata, self, hypervisors } = this.#deps;
    const owners = this.#notes.now.released.includes(path) ? [{ id: path, name: "a released VM" }] : [];
    for (const record of await metadata.domains.list()) {
      if (record.owner !== self || !hypervisors.has(record.hypervisor)) continue;
      if ((await this.#placesOf(record)).some((placed) => placed.path === path)) owners.push(record);
    }
    return owners;
  }

  /** True if a VM other than `id` has claimed the layer, or a released VM uses it. */
  #isClaimed(path: string, id: string): boolean {
    const { claims, released } = this.#notes.now;
    return (
      released.includes(path) || Object.keys(claims).some((other) => other !== id && path in claims[other]!)
    );
  }

  async #placesOf(domain: LayeredDomain, disks?: readonly DiskFile[]): Promise<PlacedLayer[]> {
    const layers = layersOf(domain);
    if (layers.length === 0) return [];
    const { metadata, paths } = this.#deps;
    const hypervisor = this.#hypervisor(domain.hypervisor);
    const files = disks ?? (await metadata.vbds.list(domain.id));
    const chains = [...new Set(diskLayersOf(domain).map(({ disk }) => disk))].flatMap((disk) => {
      // The settings may come from another host, and the name becomes part of a path.
      if (!isVbdName(disk))
        throw new NodeError("PEER_MISBEHAVED", { reason: `"${disk}" cannot be a disk's name` });
      const path = files.find(({ name }) => name === disk)?.path;
      return chainAt(path ?? newFileOf({ hypervisor, paths }, domain, disk), diskLayersOf(domain, disk));
    });
    const folder = hypervisor.files?.folder;
    const others = folder === undefined ? [] : layers.filter((layer) => "file" in layer);
    return [...chains, ...others.map((layer) => ({ layer, path: join(folder!, layerName(layer)) }))];
  }

  async #put({ id, name: domain }: LayeredDomain, layers: readonly PlacedLayer[]): Promise<void> {
    await this.claim(id, layers);
    for (const placed of layers) {
      const { path, layer } = placed;
      if (await this.store.exclusive(path, () => this.store.put(placed))) continue;
      const facts = { domain, path, use: useOf(layer) };
      throw new NodeError(existsSync(path) ? this.#wrongContents(path) : "LAYER_MISSING", facts);
    }
  }

  #wrongContents(path: string): "LAYER_CHANGED" | "LAYER_DAMAGED" {
    return this.store.sha256BeforeDamage(path) === undefined ? "LAYER_CHANGED" : "LAYER_DAMAGED";
  }

  /**
   * Throws if a backing file is another VM's disk, or is not a disk image. An image that no other program manages is
   * untrusted: it may be a download, or a raw disk whose guest has written a qcow2 header.
   */
  async #refuseNoBase(image: Image, lowers: readonly Lower[]): Promise<void> {
    const disks = lowers.length === 0 ? [] : await this.#deps.metadata.vbds.list();
    const nodes = await Promise.all(disks.map(({ path }) => lastNodeOf(path)));
    for (const { layer, source } of lowers) {
      const isDisk = nodes.includes(nodeOfPath(source.path));
      if (!isDisk && (layer.format === "qcow2" || hasWholeSectors(layer.sizeBytes))) continue;
      const reason = `its backing file ${source.path} is ${isDisk ? "the disk of a VM" : "no disk image"}`;
      const remedy = `${toType`qemu-img info --backing-chain ${image.path}`} shows what it would read`;
      throw new NodeError("FILE_UNUSABLE", { path: image.path, reason, remedy });
    }
  }

  /** Throws LAYER_CHANGED if libvirt has started the guest on a wrong layer. Mending the file would hide that. */
  async #refuseChangedInUse(
    domain: LayeredDomain,
    disk: DiskFile,
    layers: readonly DiskLayer[],
  ): Promise<void> {
    const overlays = this.#hypervisor(domain.hypervisor).manager?.overlays;
    for (const placed of chainAt(disk.path, layers)) {
      const { path, layer } = placed;
      if (overlays === undefined || !existsSync(path) || (await this.store.has(placed))) continue;
      if ((await overlays.chainOf(domain.config, disk.name)).hasOpen?.(path))
        throw new NodeError(this.#wrongContents(path), { domain: domain.name, path, use: useOf(layer) });
    }
  }

  /** Checks the backing chain in libvirt's XML: libvirt opens those files, whatever the qcow2 header says. */
  async #refuseOtherChain(
    domain: LayeredDomain,
    disk: DiskFile,
    layers: readonly DiskLayer[],
  ): Promise<void> {
    const { manager } = this.#hypervisor(domain.hypervisor);
    const guest = await manager?.overlays.chainOf(domain.config, disk.name);
    const files = guest?.listed.files ?? [];
    // Skip the check if a file was replaced since the guest opened it: the guest still reads the old one.
    if (files.length === 0 || files.some(({ path }) => guest?.hasOpen?.(path) === false)) return;
    const [top] = await this.#overlays.layersFor(disk.name, readChain(disk.path, guest!.listed));
    if (top?.layer.sha256 === layers[0]!.sha256) return;
    const damaged = files.find(({ path }) => this.store.sha256BeforeDamage(path) !== undefined);
    if (damaged !== undefined)
      throw new NodeError("LAYER_DAMAGED", {
        domain: domain.name,
        path: damaged.path,
        use: useOf(layers[0]!),
      });
    const reason = `this backing file of the disk ${disk.name}, or one below it, has changed, and libvirt's XML still lists it`;
    const remedy = `take <backingStore> out with ${toType`virsh edit ${manager!.uuidOf(domain.config)}`} and start the guest again: it then reads Sojourn's copies, which have the old contents`;
    throw new NodeError("FILE_UNUSABLE", { path: files[0]!.path, reason, remedy });
  }

  #imageOf({ hypervisor, config }: Omit<LayeredDomain, "id">, { name, path }: DiskFile): Image {
    return { hypervisor: this.#hypervisor(hypervisor), config, disk: name, path };
  }

  #hypervisor(kind: string): Hypervisor {
    return this.#deps.hypervisors.get(kind)!;
  }
}

/** Throws the error again, unless it is LAYER_DAMAGED. */
export function ignoreDamage(error: unknown): void {
  if (!(error instanceof NodeError && error.code === "LAYER_DAMAGED")) throw error;
}

/** Returns the layers of new overlays, as the VM's settings list them. */
export function layersIn(overlays: readonly NewOverlay[]): DiskLayer[] {
  return overlays.flatMap(({ lowers }) => lowers.map(({ layer }) => layer));
}

/** Returns the places of a disk's layers, from the top, if the disk's file is `image`. */
function chainAt(image: string, layers: readonly DiskLayer[]): PlacedLayer[] {
  return layers.map((layer, index) => {
    const next = layers[index + 1];
    return { layer, path: join(dirname(image), layerName(layer)), below: next && layerName(next) };
  });
}

/** True for a qcow2 image without a backing file. A missing or damaged image still needs its layers, for its restore. */
function isOneFile(path: string): boolean {
  const image = existsSync(path) ? readQcow2Header(path) : undefined;
  return image !== undefined && image.backing === undefined;
}

/** True if the disk's header names the first of its layers. */
function namesTop(domain: LayeredDomain, { name, path }: DiskFile): boolean {
  return existsSync(path) && backingOf(path)?.name === layerName(diskLayersOf(domain, name)[0]!);
}
