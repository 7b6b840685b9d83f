/**
 * Controls a guest's disks in QEMU: switches them between their own files or devices and our exports with
 * `blockdev-reopen`, and tracks writes in dirty bitmaps.
 */

import { statSync } from "node:fs";
import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type { Generation } from "../../../../protocol/units.ts";
import { usedPath } from "../../../../storage/files/held-file.ts";
import type { BlockdevOptions, BlockNodeInfo } from "../../../hypervisors/qmp/commands.ts";
import { guestSocketPath } from "../../../hypervisors/qmp/guest-sockets.ts";
import { formatOptions, ownQcow2Nodes, type Qcow2Nodes } from "../../../hypervisors/qmp/qcow2-nodes.ts";
import type { QmpClient } from "../../../hypervisors/qmp/qmp-client.ts";
import {
  childNode,
  exportOptions,
  hasPlaceholders,
  nativeOptions,
  upperOptions,
  vbdNode,
} from "../../../hypervisors/qmp/vbd-nodes.ts";
import type { NbdVbd } from "../nbd-attachment.ts";
import type { ExportedVbds, Harvest, VbdHolder } from "../vbd-holder.ts";
import { DirtyTracker, nodesOf, type TrackerOptions, watchEnds } from "./dirty-tracker.ts";
import { filesByPath, type NamedFiles, PassedFiles } from "./passed-files.ts";
import { busyError, type Pivot, pivot } from "./pivot.ts";
import { renewLength, withinVbds } from "./qcow2-storage.ts";

export type QmpHolderOptions = {
  vbds: readonly NbdVbd[];
  /** The names of the disks' block nodes in QEMU, if they are not `vbd0`, `vbd1` and so on. */
  nodes?: readonly string[];
  generation: Generation;
  /** The socket on which QEMU reaches our exports. */
  nbdSocketPath: string;
  /** Where a temporary socket may be created. */
  socketFolder: string;
  /**
   * True if this QEMU runs in a sandbox. It cannot open files or create sockets itself, and gets their descriptors
   * instead.
   */
  isGuarded?(): boolean;
  /**
   * True if the disks' files must keep all of their disk space, because the guest's write would fail on a full file
   * system.
   */
  allocatesFiles?: boolean;
};

/** QEMU's run states without a migration in progress. Only then may the guest's disks be switched. */
const SETTLED = ["running", "paused", "prelaunch", "suspended", "io-error", "debug"];

export async function isSettled(qmp: QmpClient): Promise<boolean> {
  return SETTLED.includes((await qmp.execute("query-status")).status);
}

function upperNodes({ vbds, nodes }: Pick<QmpHolderOptions, "vbds" | "nodes">): readonly string[] {
  return nodes ?? vbds.map((_, index) => vbdNode(index));
}

/** Per disk: the block node with our dirty bitmaps. Its `file` is the file or export that the guest uses now. */
export async function lookAtNodes(
  qmp: QmpClient,
  options: Pick<QmpHolderOptions, "vbds" | "nodes">,
): Promise<BlockNodeInfo[]> {
  const uppers = await nodesOf(qmp, upperNodes(options));
  if (!options.vbds.some(({ isQcow2 }) => isQcow2)) return uppers;
  const all = await qmp.execute("query-named-block-nodes", { flat: true });
  return uppers.map((upper, vbd) => {
    const storage = all.find((node) => node["node-name"] === ownQcow2Nodes(vbd).storage);
    return storage === undefined ? upper : { ...storage, file: upper.file };
  });
}

export class QmpHolder implements VbdHolder {
  readonly #qmp: QmpClient;
  readonly #options: QmpHolderOptions;
  readonly #nodes: readonly string[];
  readonly #qcow2: readonly (Qcow2Nodes | undefined)[];

  constructor(qmp: QmpClient, options: QmpHolderOptions) {
    this.#qmp = qmp;
    this.#options = options;
    this.#nodes = upperNodes(options);
    this.#qcow2 = options.vbds.map(
      ({ isQcow2, layer }, vbd) => isQcow2 && ownQcow2Nodes(vbd, layer !== undefined),
    );
  }

  async isSettled(): Promise<boolean> {
    if (!(await isSettled(this.#qmp))) return false;
    return !(await this.#isUnopened());
  }

  /** True for a received VM with qcow2 images that has not run yet: QEMU opens the images when it is resumed. */
  async #isUnopened(): Promise<boolean> {
    return this.#qcow2.some((nodes) => nodes !== undefined) && hasPlaceholders(this.#qmp);
  }

  async toExports(): Promise<void> {
    const { vbds, nbdSocketPath } = this.#options;
    const socketPath = this.#isGuarded ? guestSocketPath(nbdSocketPath) : nbdSocketPath;
    const pivots = vbds.map(({ exportName }, vbd): Pivot => {
      const name = childNode(vbdNode(vbd));
      return {
        vbd,
        reopened: this.#above(vbd, name),
        child: exportOptions(name, { socketPath, exportName }),
      };
    });
    await pivot(this.#qmp, pivots);
  }

  /** Only an adopted QEMU has such disks. The option may be on any node of the disk's file. */
  async directDisks(): Promise<number[]> {
    const nodes = await this.#qmp.execute("query-named-block-nodes", { flat: true });
    const files = nodes.filter(({ cache }) => cache.direct).map(({ file }) => file);
    return this.#options.vbds.flatMap(({ path }, vbd) => {
      const used = nodes.find((node) => node["node-name"] === this.#nodes[vbd])?.file;
      return files.some((file) => file === used || file === path) ? [vbd] : [];
    });
  }

  async usesExports(): Promise<boolean> {
    const nodes = await nodesOf(this.#qmp, this.#nodes);
    return this.#options.vbds.some(({ exportName }, index) => nodes[index]!.file.includes(exportName));
  }

  /**
   * Lets QEMU use the disks' files or devices directly. There is no need to flush first: what our server has written is
   * in the page cache, and QEMU uses the same cache and flushes it itself.
   */
  async toNative(exported: ExportedVbds): Promise<void> {
    const { vbds } = this.#options;
    await watchEnds(this.#qmp, this.#trackerOptions);
    await this.#withFiles(async ({ names, confirm }) => {
      const pivots: Pivot[] = [];
      for (const [vbd, file] of vbds.entries()) {
        const storage = this.#qcow2[vbd]?.storage;
        const name = storage ?? childNode(vbdNode(vbd));
        const reopened = this.#above(vbd, name);
        if (storage !== undefined) await renewLength(this.#qmp, storage, file, exported);
        const isThere = storage !== undefined;
        pivots.push(isThere ? { vbd, reopened } : { vbd, reopened, child: this.#native(vbd, name, names) });
      }
      await pivot(this.#qmp, pivots, confirm);
    });
  }

  /** Returns the options that reopen the disk's upper node (raw or qcow2) with `child` below it. */
  #above(vbd: number, child: string): BlockdevOptions {
    const qcow2 = this.#qcow2[vbd];
    return qcow2 === undefined ? upperOptions(this.#nodes[vbd]!, child) : formatOptions(qcow2, child);
  }

  /** The options of a node for the disk's own file or device. `names`: the paths by which QEMU opens the disks. */
  #native(vbd: number, node: string, names: readonly string[]): BlockdevOptions {
    const { vbds, allocatesFiles = false } = this.#options;
    const isDevice = statSync(usedPath(vbds[vbd]!)).isBlockDevice();
    return nativeOptions(node, { path: names[vbd]!, isDevice, keepsSpace: allocatesFiles && !isDevice });
  }

  /**
   * Calls `work` with the names by which QEMU can open the disks. Throws VBD_BUSY if another process has locked one.
   */
  async #withFiles(work: (files: NamedFiles) => Promise<void>): Promise<void> {
    const { vbds } = this.#options;
    const isPassed = this.#isGuarded || vbds.some(({ held }) => held?.isDisplaced);
    const files = isPassed ? await PassedFiles.pass(this.#qmp, vbds) : filesByPath(vbds);
    try {
      await work(files);
    } catch (error) {
      const paths = vbds.map(({ path }, index) => ({ path, name: files.names[index]! }));
      throw busyError(error, paths);
    } finally {
      await files.forget();
    }
  }

  async track(): Promise<string> {
    // QEMU's dirty bitmaps are lost when QEMU exits. With `pause`, QEMU does not exit when its guest shuts down, so
    // the bitmaps can still be read.
    await this.#qmp.execute("set-action", { shutdown: "pause" });
    for (const { vbd, storage } of await this.#lackingStorage()) {
      await this.#withFiles(async ({ names, confirm }) => {
        await this.#qmp.execute("blockdev-add", this.#native(vbd, storage, names));
        try {
          confirm();
        } catch (error) {
          await this.#qmp.execute("blockdev-del", { "node-name": storage });
          throw error;
        }
      });
    }
    const { id } = await DirtyTracker.begin(this.#qmp, this.#options.generation, this.#trackerOptions);
    return id;
  }

  /** The qcow2 images whose files QEMU does not have open. */
  async #lackingStorage(): Promise<{ vbd: number; storage: string }[]> {
    const wanted = this.#qcow2.flatMap((nodes, vbd) => (nodes ? [{ vbd, storage: nodes.storage }] : []));
    if (wanted.length === 0) return [];
    const nodes = await this.#qmp.execute("query-named-block-nodes", { flat: true });
    return wanted.filter(({ storage }) => nodes.every((node) => node["node-name"] !== storage));
  }

  async isTracking(tracker: string): Promise<boolean> {
    return (await this.#lackingStorage()).length === 0 && this.#tracker(tracker).isRecording(this.#qmp);
  }

  async isUnwritten(tracker: string): Promise<boolean> {
    if ((await this.usesExports()) || (await this.#lackingStorage()).length > 0) return false;
    return this.#tracker(tracker).isEmpty(await this.#qmp.execute("query-named-block-nodes", { flat: true }));
  }

  async written(tracker: string): Promise<readonly BlockBitmap[]> {
    return withinVbds(await this.#tracker(tracker).look(this.#qmp), this.#options.vbds);
  }

  async harvest(tracker: string): Promise<Harvest> {
    const { written, forget } = await this.#tracker(tracker).harvest(this.#qmp);
    return { written: withinVbds(written, this.#options.vbds), forget };
  }

  /**
   * Removes the tracker's bitmaps. Also closes the unused files of qcow2 images: otherwise the QEMU of an ended guest
   * would keep them locked, and the next QEMU could not open them.
   */
  async forget(tracker: string): Promise<void> {
    await this.#tracker(tracker).drop(this.#qmp);
    const names = this.#qcow2.flatMap((nodes) => nodes?.storage ?? []);
    if (names.length === 0) return;
    for (const { "node-name": name = "", "dirty-bitmaps": bitmaps = [] } of await nodesOf(this.#qmp, names)) {
      // Ignore the error: QEMU refuses if the guest still uses this node.
      if (bitmaps.length === 0)
        await this.#qmp.execute("blockdev-del", { "node-name": name }).catch(() => undefined);
    }
  }

  async isSmaller(): Promise<boolean> {
    return (await this.#smaller()).length > 0;
  }

  async grow(): Promise<void> {
    const smaller = await this.#smaller();
    // An NBD connection keeps the size that the export had when it was opened, so let QEMU connect again.
    if (smaller.some(({ isOnExport }) => isOnExport) || (await this.#hasQcow2OnExport()))
      await this.toExports();
    for (const { node, size } of smaller)
      await this.#qmp.execute("block_resize", { "node-name": node, size });
  }

  async resizeImage(vbd: number, size: number): Promise<void> {
    await this.#qmp.execute("block_resize", { "node-name": this.#nodes[vbd]!, size });
  }

  async #hasQcow2OnExport(): Promise<boolean> {
    const nodes = await nodesOf(this.#qmp, this.#nodes);
    const { vbds } = this.#options;
    return vbds.some(({ isQcow2, exportName }, index) => isQcow2 && nodes[index]!.file.includes(exportName));
  }

  /**
   * Returns the raw disks whose new size the guest does not see yet. Leaves out qcow2 images: their guest sees the
   * image's virtual size, not the size of its file.
   */
  async #smaller(): Promise<{ node: string; size: number; isOnExport: boolean }[]> {
    const nodes = await nodesOf(this.#qmp, this.#nodes);
    return this.#options.vbds.flatMap(({ sizeBytes: size, exportName, isQcow2 }, index) => {
      const { image, file } = nodes[index]!;
      if (isQcow2 || image["virtual-size"] >= size) return [];
      return [{ node: this.#nodes[index]!, size, isOnExport: file.includes(exportName) }];
    });
  }

  #tracker(id: string): DirtyTracker {
    return new DirtyTracker(id, this.#trackerOptions);
  }

  get #trackerOptions(): TrackerOptions {
    const { socketFolder } = this.#options;
    const nodes = this.#nodes.map((node, vbd) => this.#qcow2[vbd]?.storage ?? node);
    const rawNodes = nodes.filter((_, vbd) => this.#qcow2[vbd] === undefined);
    return { nodes, rawNodes, socketFolder, isGuarded: this.#isGuarded };
  }

  get #isGuarded(): boolean {
    return this.#options.isGuarded?.() ?? false;
  }
}
