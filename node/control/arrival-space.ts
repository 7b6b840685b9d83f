/** Measures the space where this host puts the disks of arriving VMs and replicas. */

import { access, statfs } from "node:fs/promises";
import { join } from "node:path";
import { unlessHanging } from "../../storage/files/hanging-disks.ts";
import type { NodeConfig } from "../config/config.ts";
import type { HostPaths } from "../config/host-paths.ts";
import { HOOK_PATH } from "../hypervisors/libvirt/elsewhere.ts";
import { type VolumeStore, volumeStoreOf } from "../hypervisors/volume-stores.ts";

export type FolderSpace = { folder: string; freeBytes: number; sizeBytes: number };

/** Asking LVM or ZFS starts a program, so their answer is kept for this long. */
const VOLUMES_KEPT_MS = 60_000;

type Settings = {
  config: Pick<NodeConfig, "libvirt" | "xen">;
  paths: Pick<HostPaths, "vbds" | "dataDir">;
  /** `/` except in tests. */
  root?: string;
};

export class ArrivalSpace {
  readonly #settings: Settings;
  readonly #volumes: VolumeStore | undefined;
  #ofVolumes: { atMs: number; freeBytes: number | undefined } | undefined;

  constructor(settings: Settings) {
    this.#settings = settings;
    this.#volumes = volumeStoreOf(settings.config.xen) ?? volumeStoreOf(settings.config.libvirt);
  }

  /** Returns 0 if the disk hangs. */
  async freeBytes(): Promise<number> {
    return this.#freeInVolumes() ?? (await this.#spaceOf(await this.#folder()))?.freeBytes ?? 0;
  }

  /** Returns the space of the data folder, and that of the folder for arriving disks unless it hangs. */
  async folders(): Promise<FolderSpace[]> {
    const folders = [this.#settings.paths.dataDir, await this.#folder()];
    const spaces = await Promise.all(folders.map((folder) => this.#spaceOf(folder)));
    return spaces.filter((space) => space !== undefined);
  }

  /** Only a host with the hook of `setup --libvirt` takes libvirt's VMs. */
  #folder(): Promise<string> {
    const { config, paths, root = "/" } = this.#settings;
    return access(join(root, HOOK_PATH)).then(
      () => config.libvirt.imageFolder,
      () => paths.vbds,
    );
  }

  async #spaceOf(folder: string): Promise<FolderSpace | undefined> {
    // The folder for disks is created with the first VM. Until then, use the data folder.
    const look = () => statfs(folder).catch(() => statfs(this.#settings.paths.dataDir));
    const found = await unlessHanging(folder, look);
    return found && { folder, freeBytes: found.bavail * found.bsize, sizeBytes: found.blocks * found.bsize };
  }

  /** Returns the store's last answer, and never waits for a new one: LVM may hang. */
  #freeInVolumes(): number | undefined {
    const last = this.#ofVolumes;
    if (this.#volumes === undefined || performance.now() - (last?.atMs ?? -Infinity) < VOLUMES_KEPT_MS)
      return last?.freeBytes;
    this.#ofVolumes = { atMs: Infinity, freeBytes: last?.freeBytes };
    void this.#volumes
      .state()
      // Disks become files if the store cannot be used.
      .then(({ freeBytes, obstacle }) => (obstacle === undefined ? freeBytes : undefined))
      .catch(() => undefined)
      .then((freeBytes) => {
        this.#ofVolumes = { atMs: performance.now(), freeBytes };
      });
    return last?.freeBytes;
  }
}
