/**
 * Controls the disks of a VM that libvirt started: see `qmp/libvirt-disks.ts`. QEMU's dirty bitmaps are on libvirt's
 * own block nodes, because those nodes see every write that does not go to our NBD server.
 */

import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type { BlockdevOptions, BlockNodeInfo } from "../../../hypervisors/qmp/commands.ts";
import {
  activate,
  connectVbds,
  type FormatOptions,
  isInactive,
  type LibvirtDisk,
  libvirtDisks,
  putUpperNodes,
  qcow2NodesOf,
  takeUpperNodes,
} from "../../../hypervisors/qmp/libvirt-disks.ts";
import { formatOptions, type Qcow2Nodes } from "../../../hypervisors/qmp/qcow2-nodes.ts";
import type { QmpClient } from "../../../hypervisors/qmp/qmp-client.ts";
import type { Harvest, VbdHolder } from "../vbd-holder.ts";
import { DirtyTracker } from "./dirty-tracker.ts";
import { renewLength, withinVbds } from "./qcow2-storage.ts";
import type { Holding } from "./qmp-attachment.ts";
import { QmpHolder, type QmpHolderOptions } from "./qmp-holder.ts";

export type LibvirtHolderOptions = Omit<QmpHolderOptions, "nbdSocketPath" | "socketFolder"> & {
  /**
   * `folder`: where this VM's QEMU may open and create sockets. `exports`: our NBD socket in that folder. Both change
   * whenever libvirt starts the VM.
   */
  sockets(): Promise<{ folder: string; exports: string }>;
  /** Asks libvirt for the options of the running VM's qcow2 images. */
  formats(): Promise<FormatOptions>;
};

export function libvirtHolding(options: LibvirtHolderOptions): Holding {
  return {
    hold: (qmp) => new LibvirtHolder(qmp, options),
    look: async (qmp) => {
      const disks = await libvirtDisks(qmp, options.vbds);
      return disks.map((disk): BlockNodeInfo => ({ ...disk.node, file: usedFile(disk) }));
    },
  };
}

/** The `file` of the node that the guest uses: it shows whether the writes go to the disk's file or to our export. */
function usedFile({ node, upper, isOnUpper, format }: LibvirtDisk): string {
  return (format ?? (isOnUpper ? upper : undefined) ?? node).file;
}

class LibvirtHolder implements VbdHolder {
  readonly #qmp: QmpClient;
  readonly #options: LibvirtHolderOptions;

  constructor(qmp: QmpClient, options: LibvirtHolderOptions) {
    this.#qmp = qmp;
    this.#options = options;
  }

  async isSettled(): Promise<boolean> {
    return (await this.#upper()).isSettled();
  }

  async toExports(): Promise<void> {
    const disks = await this.#disks();
    const { exports: socketPath } = await this.#options.sockets();
    if (disks.some(({ node, upper, format }) => upper === undefined && isInactive(format ?? node)))
      return connectVbds(this.#qmp, this.#options.vbds, { socketPath, formats: await this.#formats() });
    try {
      await putUpperNodes(this.#qmp, disks);
      await (await this.#upper(await this.#qcow2(disks))).toExports();
    } catch (error) {
      // Undo `putUpperNodes`. Ignore a failure of that: the guest also works with our nodes above libvirt's.
      await this.#disks()
        .then((now) => takeUpperNodes(this.#qmp, now, []))
        .catch(() => undefined);
      throw error;
    }
  }

  async usesExports(): Promise<boolean> {
    const { vbds } = this.#options;
    return (await this.#disks()).some((disk, index) => usedFile(disk).includes(vbds[index]!.exportName));
  }

  async toNative(): Promise<void> {
    const disks = await this.#disks();
    await activate(this.#qmp, disks);
    const formats: BlockdevOptions[] = [];
    for (const [index, nodes] of (await this.#qcow2(disks)).entries()) {
      const vbd = this.#options.vbds[index]!;
      if (nodes === undefined || !disks[index]!.format!.file.includes(vbd.exportName)) continue;
      await renewLength(this.#qmp, nodes.storage, vbd);
      formats.push(formatOptions(nodes, nodes.storage));
    }
    await takeUpperNodes(this.#qmp, disks, formats);
  }

  async isSmaller(): Promise<boolean> {
    return this.#smaller(await this.#disks()).length > 0;
  }

  async grow(): Promise<void> {
    const { vbds } = this.#options;
    const disks = await this.#disks();
    const smaller = this.#smaller(disks);
    const isOutdated = (disk: LibvirtDisk, index: number): boolean =>
      usedFile(disk).includes(vbds[index]!.exportName) &&
      (disk.format !== undefined || smaller.some((each) => each.disk === disk));
    // An NBD connection keeps the size that the export had when it was opened, so let QEMU connect again.
    if (disks.some(isOutdated)) await (await this.#upper(await this.#qcow2(disks))).toExports();
    for (const { disk, node, size } of smaller) {
      if (node === disk.node["node-name"]) await activate(this.#qmp, [disk]);
      await this.#qmp.execute("block_resize", { "node-name": node, size });
    }
  }

  async resizeImage(vbd: number, size: number): Promise<void> {
    const { format } = (await this.#disks())[vbd]!;
    await this.#qmp.execute("block_resize", { "node-name": format!["node-name"], size });
  }

  /**
   * Returns the block nodes of raw disks that are smaller than their disk's recorded size. libvirt's node is listed
   * before ours, because it has the dirty bitmaps.
   */
  #smaller(disks: readonly LibvirtDisk[]): { disk: LibvirtDisk; node: string; size: number }[] {
    return disks.flatMap((disk, index) => {
      const { sizeBytes: size, isQcow2 } = this.#options.vbds[index]!;
      const nodes = isQcow2 ? [] : [disk.node, ...(disk.upper ? [disk.upper] : [])];
      const smaller = nodes.filter(({ image }) => image["virtual-size"] < size);
      return smaller.map((info) => ({ disk, node: info["node-name"]!, size }));
    });
  }

  async track(): Promise<string> {
    const { generation } = this.#options;
    return (await DirtyTracker.begin(this.#qmp, generation, await this.#trackerOptions())).id;
  }

  async isTracking(tracker: string): Promise<boolean> {
    return (await this.#tracker(tracker)).isRecording(this.#qmp);
  }

  async written(tracker: string): Promise<readonly BlockBitmap[]> {
    return withinVbds(await (await this.#tracker(tracker)).look(this.#qmp), this.#options.vbds);
  }

  async harvest(tracker: string): Promise<Harvest> {
    const { written, forget } = await (await this.#tracker(tracker)).harvest(this.#qmp);
    return { written: withinVbds(written, this.#options.vbds), forget };
  }

  async forget(tracker: string): Promise<void> {
    await (await this.#tracker(tracker)).drop(this.#qmp);
  }

  /** Returns a holder for the nodes that we have put above libvirt's, and for the format nodes in `qcow2`. */
  async #upper(qcow2: readonly (Qcow2Nodes | undefined)[] = []): Promise<QmpHolder> {
    const { folder, exports } = await this.#options.sockets();
    return new QmpHolder(this.#qmp, {
      ...this.#options,
      qcow2,
      nbdSocketPath: exports,
      socketFolder: folder,
    });
  }

  #disks(): Promise<LibvirtDisk[]> {
    return libvirtDisks(this.#qmp, this.#options.vbds);
  }

  async #qcow2(disks: readonly LibvirtDisk[]): Promise<(Qcow2Nodes | undefined)[]> {
    return qcow2NodesOf(disks, this.#options.vbds, await this.#formats());
  }

  async #formats(): Promise<FormatOptions> {
    const { vbds, formats } = this.#options;
    return vbds.some(({ isQcow2 }) => isQcow2) ? formats() : new Map();
  }

  async #tracker(id: string): Promise<DirtyTracker> {
    return new DirtyTracker(id, await this.#trackerOptions());
  }

  async #trackerOptions(): Promise<{ nodes: readonly string[]; socketFolder: string }> {
    const { folder } = await this.#options.sockets();
    return { nodes: (await this.#disks()).map(({ node }) => node["node-name"]), socketFolder: folder };
  }
}
