/**
 * Controls the disks of a VM that libvirt started: see `qmp/libvirt-switch.ts`. QEMU's dirty bitmaps are on libvirt's
 * own block nodes, because those nodes see every write that does not go to our NBD server.
 */

import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import {
  type BackupTargets,
  type NodeCounter,
  refuseBackups,
  withoutBackups,
} from "../../../hypervisors/qmp/libvirt-backups.ts";
import {
  allDisksOf,
  type BlockGraph,
  changedDisk,
  type FormatOptions,
  isInactive,
  type LibvirtDisk,
  libvirtDisks,
  readGraph,
} from "../../../hypervisors/qmp/libvirt-disks.ts";
import { cancelJobs, refuseJobs, reserveJobId } from "../../../hypervisors/qmp/libvirt-jobs.ts";
import {
  lockDisks,
  lockedNodes,
  lockOf,
  renewImageLocks,
  targetsOf,
} from "../../../hypervisors/qmp/libvirt-locks.ts";
import {
  activate,
  closeDetached,
  connectVbds,
  optionsAbove,
  ourNodes,
  putUpperNodes,
  refuseOtherFilters,
  restoreGraph,
} from "../../../hypervisors/qmp/libvirt-switch.ts";
import { ignoreRefusal, type QmpClient } from "../../../hypervisors/qmp/qmp-client.ts";
import { childNode, exportOptions, vbdNode } from "../../../hypervisors/qmp/vbd-nodes.ts";
import { refuseResized } from "../native-vbds.ts";
import type { ExportedVbds, Harvest, VbdHolder } from "../vbd-holder.ts";
import { DirtyTracker, type TrackerOptions, watchEnds } from "./dirty-tracker.ts";
import { type Pivot, pivot } from "./pivot.ts";
import { renewLength, withinVbds } from "./qcow2-storage.ts";
import type { Holding } from "./qmp-attachment.ts";
import { isSettled, type QmpHolderOptions } from "./qmp-holder.ts";

export type LibvirtHolderOptions = Pick<QmpHolderOptions, "vbds" | "generation"> & {
  /**
   * `folder`: where this VM's QEMU may open and create sockets. `exports`: our NBD socket in that folder. Both change
   * whenever libvirt starts the VM.
   */
  sockets(): Promise<{ folder: string; exports: string }>;
  /** Asks libvirt for the options of the running VM's disks. */
  formats(): Promise<FormatOptions>;
  /** Returns undefined if libvirt's state of the running VM cannot be read. */
  nodeCounter?(): NodeCounter | undefined;
};

export function libvirtHolding(options: LibvirtHolderOptions): Holding {
  return {
    hold: (qmp) => new LibvirtHolder(qmp, options),
    look: async (qmp) => {
      const graph = await readGraph(qmp, options.vbds);
      // Accept a missing disk if the guest is still on an earlier daemon's exports: its other disks have to be served.
      const disks = hasOurNodes(graph) ? graph.disks : allDisksOf(graph);
      return options.vbds.map(({ name, exportName }) => {
        const disk = disks.find((one) => one.name === name);
        return disk === undefined ? { file: exportName } : { ...disk.node, file: disk.usedFile };
      });
    },
  };
}

/** True if Sojourn has added nodes to the block graph that libvirt built. */
function hasOurNodes({ nodes }: BlockGraph): boolean {
  return lockedNodes(nodes).length > 0 || ourNodes(nodes).length > 0;
}

class LibvirtHolder implements VbdHolder {
  readonly #qmp: QmpClient;
  readonly #options: LibvirtHolderOptions;

  constructor(qmp: QmpClient, options: LibvirtHolderOptions) {
    this.#qmp = qmp;
    this.#options = options;
  }

  isSettled(): Promise<boolean> {
    return isSettled(this.#qmp);
  }

  async toExports(): Promise<void> {
    const { vbds } = this.#options;
    const { exports: socketPath } = await this.#options.sockets();
    const formats = await this.#options.formats();
    const graph = await this.#graph();
    if (graph.disks.some(({ node, upper, format }) => upper === undefined && isInactive(format ?? node)))
      return connectVbds(this.#qmp, vbds, { socketPath, formats });
    try {
      const disks = await this.#lockIdle(graph);
      await putUpperNodes(this.#qmp, disks, formats);
      await this.#connect(disks, formats);
    } catch (error) {
      // Ignore a failure of this: the guest also works with our nodes above libvirt's, and the next harvest removes them.
      await this.#undoUnlessOnExports(formats).catch(() => undefined);
      throw error;
    }
  }

  /** Locks the disks and returns their current state. Throws if libvirt runs a job on a disk, or has changed one. */
  async #lockIdle(graph: BlockGraph): Promise<LibvirtDisk[]> {
    const { vbds } = this.#options;
    const images = vbds.filter(({ isQcow2 }) => isQcow2).map(({ name }) => name);
    // Check for block jobs before locking, which could disturb their end. Check again afterwards for new jobs.
    await refuseJobs(this.#qmp, images);
    allDisksOf(graph);
    await this.#lock(graph).finally(() => refuseJobs(this.#qmp, images));
    refuseResized(vbds);
    const now = await this.#graph();
    const locked = lockedNodes(now.nodes);
    for (const disk of now.disks) {
      const vbd = vbds[disk.index]!;
      // After `virsh blockresize`, an image needs more room than its export has.
      const hasGrown = (disk.format?.image["virtual-size"] ?? 0) > vbd.sizeBytes;
      if (hasGrown || targetsOf(disk).some((node) => !locked.includes(node["node-name"])))
        throw changedDisk(vbd);
      refuseOtherFilters(now, disk);
    }
    return allDisksOf(now);
  }

  async #lock({ disks, nodes }: Pick<BlockGraph, "disks" | "nodes">): Promise<void> {
    const { folder } = await this.#options.sockets();
    await lockDisks(this.#qmp, disks, { nodes, folder, targets: this.#backupTargets() });
  }

  #backupTargets(): BackupTargets {
    return { counter: this.#options.nodeCounter?.(), diskCount: this.#options.vbds.length };
  }

  /** Gives each disk a new connection to its export. */
  async #connect(disks: readonly LibvirtDisk[], formats: FormatOptions): Promise<void> {
    const { exports: socketPath } = await this.#options.sockets();
    const pivots = disks.map((disk): Pivot => {
      const name = childNode(vbdNode(disk.index));
      const { exportName } = this.#options.vbds[disk.index]!;
      const child = exportOptions(name, { socketPath, exportName });
      return { vbd: disk.index, reopened: optionsAbove(disk, name, formats), child };
    });
    await pivot(this.#qmp, pivots);
  }

  async #undoUnlessOnExports(formats: FormatOptions): Promise<void> {
    const graph = await this.#graph();
    if (hasOurNodes(graph) && !graph.disks.some(({ isOnExport }) => isOnExport))
      await restoreGraph(this.#qmp, graph, formats);
  }

  async directDisks(): Promise<number[]> {
    const { disks } = await this.#graph();
    return disks.filter(({ node }) => node.cache.direct).map(({ index }) => index);
  }

  async usesExports(): Promise<boolean> {
    return hasOurNodes(await this.#graph());
  }

  async guardExports(): Promise<void> {
    const { disks: all, nodes } = await this.#withoutDetached();
    const disks = all.filter(({ isOnExport }) => isOnExport);
    // QEMU refuses if a block job is running; ignore that.
    await this.#lock({ disks, nodes }).catch(ignoreRefusal);
    // A job on a raw disk does not see the guest's writes, so it must not succeed.
    await cancelJobs(
      this.#qmp,
      disks.filter(({ format }) => format === undefined),
    );
  }

  async bypass(): Promise<Error | undefined> {
    const { disks } = await this.#graph();
    const exported = disks.filter(({ isOnExport }) => isOnExport).map(({ name }) => name);
    const other = this.#options.vbds.find(({ name }) => !exported.includes(name));
    return other && changedDisk(other);
  }

  async excludeJobs(): Promise<void> {
    try {
      await refuseBackups(this.#qmp, this.#backupTargets());
      const graph = await this.#graph();
      for (const disk of allDisksOf(graph)) await reserveJobId(this.#qmp, "backup", disk);
      await renewImageLocks(this.#qmp, graph.disks, { ...graph, ...(await this.#options.sockets()) });
    } finally {
      await refuseJobs(this.#qmp);
    }
  }

  refuseJobs(): Promise<void> {
    return refuseJobs(this.#qmp);
  }

  async toNative(exported: ExportedVbds): Promise<void> {
    const formats = await this.#options.formats();
    const graph = await this.#withoutDetached();
    await activate(this.#qmp, graph.disks);
    for (const { format, isOnExport, node, index } of graph.disks) {
      if (format !== undefined && isOnExport)
        await renewLength(this.#qmp, node["node-name"], this.#options.vbds[index]!, exported);
    }
    await watchEnds(this.#qmp, await this.#trackerOptions(graph.disks));
    await restoreGraph(this.#qmp, graph, formats);
  }

  /** Closes the disks that libvirt has detached, and returns the graph without them. */
  async #withoutDetached(): Promise<BlockGraph> {
    const graph = await this.#graph();
    if (graph.lost.length === 0 && graph.disks.every(({ isOnExport }) => isOnExport)) return graph;
    await closeDetached(this.#qmp, graph);
    return this.#graph();
  }

  async isSmaller(): Promise<boolean> {
    return this.#smaller((await this.#graph()).disks).length > 0;
  }

  async grow(): Promise<void> {
    const { disks } = await this.#graph();
    const smaller = this.#smaller(disks);
    const outdated = disks.filter(
      (disk) => disk.isOnExport && (disk.format !== undefined || smaller.some((each) => each.disk === disk)),
    );
    // An NBD connection keeps the size that the export had when it was opened, so let QEMU connect again.
    if (outdated.length > 0) await this.#connect(outdated, await this.#options.formats());
    for (const { disk, node, size } of smaller) {
      if (node === disk.node["node-name"]) await activate(this.#qmp, [disk]);
      await this.#resize(node, size);
    }
  }

  async resizeImage(vbd: number, size: number): Promise<void> {
    const { format } = (await this.#disks())[vbd]!;
    await this.#resize(format!["node-name"], size);
  }

  async #resize(node: string, size: number): Promise<void> {
    const resize = (): Promise<unknown> => this.#qmp.execute("block_resize", { "node-name": node, size });
    if (!lockedNodes((await this.#graph()).nodes).includes(node)) return void (await resize());
    // Remove our lock node first, or QEMU would refuse our own resize too.
    await this.#qmp.execute("blockdev-del", { "node-name": lockOf(node) });
    await resize().finally(() => this.guardExports());
  }

  /**
   * Returns the block nodes of raw disks that are smaller than their disk's recorded size. libvirt's node is listed
   * before ours, because it has the dirty bitmaps.
   */
  #smaller(disks: readonly LibvirtDisk[]): { disk: LibvirtDisk; node: string; size: number }[] {
    return disks.flatMap((disk) => {
      const { sizeBytes: size, isQcow2 } = this.#options.vbds[disk.index]!;
      const nodes = isQcow2 ? [] : [disk.node, ...(disk.upper ? [disk.upper] : [])];
      const smaller = nodes.filter(({ image }) => image["virtual-size"] < size);
      return smaller.map((info) => ({ disk, node: info["node-name"]!, size }));
    });
  }

  /** Starts a tracker. Skips lost disks so that the others can leave our exports; `isTracking` is then false. */
  async track(): Promise<string> {
    const options = await this.#trackerOptions((await this.#graph()).disks);
    return (await DirtyTracker.begin(this.#qmp, this.#options.generation, options)).id;
  }

  async isTracking(tracker: string): Promise<boolean> {
    const { disks, lost } = await this.#graph();
    return lost.length === 0 && (await this.#tracker(tracker, disks)).isRecording(this.#qmp);
  }

  async isUnwritten(tracker: string): Promise<boolean> {
    const graph = await this.#graph();
    if (graph.lost.length > 0 || hasOurNodes(graph)) return false;
    return (await this.#tracker(tracker, graph.disks)).isEmpty(graph.nodes);
  }

  async written(tracker: string): Promise<readonly BlockBitmap[]> {
    const bitmaps = await this.#tracker(tracker);
    const written = await withoutBackups(this.#qmp, this.#backupTargets(), () => bitmaps.look(this.#qmp));
    return withinVbds(written, this.#options.vbds);
  }

  /** Refuses backups only for a point: the timer runs this every minute for all VMs, and would refuse snapshots too. */
  async harvest(tracker: string, purpose?: "point"): Promise<Harvest> {
    const bitmaps = await this.#tracker(tracker);
    const read = (): Promise<Harvest> => bitmaps.harvest(this.#qmp);
    const { written, forget } = await (purpose === "point"
      ? withoutBackups(this.#qmp, this.#backupTargets(), read)
      : read());
    return { written: withinVbds(written, this.#options.vbds), forget };
  }

  async forget(tracker: string): Promise<void> {
    await (await this.#tracker(tracker, (await this.#graph()).disks)).drop(this.#qmp);
  }

  #graph(): Promise<BlockGraph> {
    return readGraph(this.#qmp, this.#options.vbds);
  }

  #disks(): Promise<LibvirtDisk[]> {
    return libvirtDisks(this.#qmp, this.#options.vbds);
  }

  /** Returns the tracker with this id. If `disks` is omitted, it covers all disks, and a lost disk is an error. */
  async #tracker(id: string, disks?: readonly LibvirtDisk[]): Promise<DirtyTracker> {
    return new DirtyTracker(id, await this.#trackerOptions(disks ?? (await this.#disks())));
  }

  async #trackerOptions(disks: readonly LibvirtDisk[]): Promise<TrackerOptions> {
    const { folder } = await this.#options.sockets();
    const namesOf = (some: readonly LibvirtDisk[]): string[] => some.map(({ node }) => node["node-name"]);
    const rawNodes = namesOf(disks.filter(({ format }) => format === undefined));
    return { nodes: namesOf(disks), rawNodes, socketFolder: folder };
  }
}
