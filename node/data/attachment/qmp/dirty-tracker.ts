/**
 * Lets QEMU track a VM's writes, in a dirty bitmap for each disk with one bit per 4 KiB. Each reading of the marked
 * blocks (a harvest) ends one bitmap and begins the next:
 *
 *     sojourn-<generation>-<token>-1   disabled, read, removed
 *     sojourn-<generation>-<token>-2   recording
 *
 * QEMU marks a block before the guest is told that its write has ended. The new bitmap is added before the old one is
 * disabled, so a write in between is in both.
 *
 * The bitmaps are lost when QEMU ends. So each disk's log names this tracker as its owner for as long as the bitmaps
 * are needed.
 */

import { randomBytes } from "node:crypto";
import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, type Generation } from "../../../../protocol/units.ts";
import type { BlockNodeInfo, TransactionAction } from "../../../hypervisors/qmp/commands.ts";
import type { QmpClient } from "../../../hypervisors/qmp/qmp-client.ts";
import { isMapNode } from "../../../hypervisors/qmp/vbd-nodes.ts";
import type { Harvest } from "../vbd-holder.ts";
import { isServerTaken, type ReadingOptions, readBitmaps } from "./bitmap-reader.ts";
import { hasEndMark, markEnds, wasCut } from "./end-marks.ts";

const NAME = /^(sojourn-\d+-[0-9a-f]{16})-(\d+)$/;

/** `rawNodes`: those of `nodes` whose disks are raw. */
export type TrackerOptions = { nodes: readonly string[]; rawNodes: readonly string[] } & ReadingOptions;

/** A disk's dirty bitmaps, and the file or export that the guest uses now. */
export type TrackedNode = Pick<BlockNodeInfo, "file" | "dirty-bitmaps">;

export class DirtyTracker {
  /** Identifies the tracker in the disks' logs of written blocks. A new tracker always gets a new id. */
  readonly id: string;
  readonly #nodes: readonly string[];
  readonly #rawNodes: readonly string[];
  readonly #reading: ReadingOptions;

  constructor(id: string, { nodes, rawNodes, ...reading }: TrackerOptions) {
    this.id = id;
    this.#nodes = nodes;
    this.#rawNodes = rawNodes;
    this.#reading = reading;
  }

  /**
   * Starts to record the writes to all block nodes, or to none if QEMU refuses. Every write after this resolves is
   * recorded.
   */
  static async begin(qmp: QmpClient, generation: Generation, options: TrackerOptions): Promise<DirtyTracker> {
    const tracker = new DirtyTracker(`sojourn-${generation}-${randomBytes(8).toString("hex")}`, options);
    await qmp.execute("transaction", {
      actions: options.nodes.map((node) => addAction(node, `${tracker.id}-1`)),
    });
    return tracker;
  }

  /**
   * Returns the blocks that the guest has written since the tracker began, or since the last call of `harvest`.
   * Throws if QEMU no longer records.
   */
  async harvest(qmp: QmpClient): Promise<Harvest> {
    const before = await this.#find(qmp);
    // Begin no bitmap while none can be read: each costs QEMU memory, and another program's backup may take hours.
    if (await isServerTaken(qmp)) throw new Error("another program uses QEMU's NBD server");
    const raw = before.filter(({ node }) => this.#rawNodes.includes(node)).map(({ info }) => info);
    await markEnds(qmp, raw, this.#reading);
    const next = Math.max(...before.flatMap(({ bitmaps }) => bitmaps.map(({ number }) => number))) + 1;
    const actions = before.flatMap(({ node, bitmaps }): TransactionAction[] => [
      addAction(node, `${this.id}-${next}`),
      ...bitmaps.map(({ name }) => ({ type: "block-dirty-bitmap-disable" as const, data: { node, name } })),
    ]);
    await qmp.execute("transaction", { actions });
    return this.#read(qmp, before);
  }

  /**
   * Returns the written blocks like `harvest`, but does not begin a new bitmap: QEMU goes on recording in the present
   * one. Used while our server tracks the writes too. If this process is killed then, the next process finds a bitmap
   * that still records, which proves that no write was missed.
   */
  async look(qmp: QmpClient): Promise<readonly BlockBitmap[]> {
    const { written } = await this.#read(qmp, await this.#find(qmp));
    return written;
  }

  /** True if QEMU still records the writes to every node for this tracker. */
  async isRecording(qmp: QmpClient): Promise<boolean> {
    return this.#find(qmp).then(
      () => true,
      (error) => {
        if (error instanceof TrackerGone) return false;
        throw error;
      },
    );
  }

  /** True if QEMU records for this tracker, and a harvest would find and change nothing. `all`: QEMU's present nodes. */
  isEmpty(all: readonly BlockNodeInfo[]): boolean {
    // A harvest also removes the nodes that a killed process has left.
    if (all.some((info) => isMapNode(info["node-name"] ?? ""))) return false;
    return this.#nodes.every((node) => {
      const info = all.find((each) => each["node-name"] === node);
      if (info === undefined) return false;
      const bitmaps = bitmapsOf(info).filter(({ id }) => id === this.id);
      const isWhole = !this.#rawNodes.includes(node) || hasEndMark(info);
      return (
        isWhole && bitmaps.some(({ recording }) => recording) && bitmaps.every(({ count }) => count === 0)
      );
    });
  }

  /** Removes this tracker's bitmaps from every node that has one. */
  async drop(qmp: QmpClient): Promise<void> {
    const actions = (await nodesOf(qmp, this.#nodes)).flatMap((info): TransactionAction[] =>
      bitmapsOf(info)
        .filter(({ id }) => id === this.id)
        .map(({ name }) => ({
          type: "block-dirty-bitmap-remove",
          data: { node: info["node-name"]!, name },
        })),
    );
    if (actions.length > 0) await qmp.execute("transaction", { actions });
  }

  async #read(qmp: QmpClient, before: readonly Found[]): Promise<Harvest> {
    const sources = before.map(({ node, sizeBytes, bitmaps }) => {
      return { node, sizeBytes, bitmaps: bitmaps.map(({ name }) => name) };
    });
    const written = await readBitmaps(qmp, sources, this.#reading);
    const forget = async (): Promise<void> => {
      const actions = sources.flatMap(({ node, bitmaps }) =>
        bitmaps.map((name) => ({ type: "block-dirty-bitmap-remove" as const, data: { node, name } })),
      );
      await qmp.execute("transaction", { actions });
    };
    return { written, forget };
  }

  async #find(qmp: QmpClient): Promise<Found[]> {
    return (await nodesOf(qmp, this.#nodes)).map((info) => {
      const node = info["node-name"]!;
      const bitmaps = bitmapsOf(info).filter(({ id }) => id === this.id);
      if (!bitmaps.some(({ recording }) => recording))
        throw new TrackerGone(
          `QEMU does not record the writes of ${node} any more: its dirty bitmap was removed or disabled`,
        );
      if (wasCut(info)) throw new TrackerGone(`${node} was made smaller, which has erased its end`);
      return { node, info, bitmaps, sizeBytes: info.image["virtual-size"] };
    });
  }
}

type OwnBitmap = { id: string; name: string; number: number; recording: boolean; count: number };
type Found = { node: string; info: BlockNodeInfo; sizeBytes: number; bitmaps: readonly OwnBitmap[] };

/** Thrown if QEMU runs, but another program has removed, disabled or cut a bitmap. */
class TrackerGone extends Error {
  constructor(reason: string) {
    super(reason);
    this.name = "TrackerGone";
  }
}

/** Lets trackers notice a disk that shrinks from now on. Call this before the guest uses its disks directly. */
export async function watchEnds(qmp: QmpClient, { rawNodes, ...reading }: TrackerOptions): Promise<void> {
  if (rawNodes.length === 0) return;
  // Ignore the error: another program uses QEMU's NBD server, and the next harvest adds the marks.
  await markEnds(qmp, await nodesOf(qmp, rawNodes), reading).catch(() => undefined);
}

/** The ids of all trackers that have a bitmap on any of the nodes. */
export function trackersOf(nodes: readonly TrackedNode[]): readonly string[] {
  return [...new Set(nodes.flatMap((info) => bitmapsOf(info).map(({ id }) => id)))];
}

/** The named nodes, in the given order. Throws if QEMU does not have one of them. */
export async function nodesOf(qmp: QmpClient, names: readonly string[]): Promise<BlockNodeInfo[]> {
  const all = await qmp.execute("query-named-block-nodes", { flat: true });
  return names.map((name) => {
    const info = all.find((candidate) => candidate["node-name"] === name);
    if (info === undefined) throw new Error(`QEMU at ${qmp.path} has no block node ${name}`);
    return info;
  });
}

function bitmapsOf(info: TrackedNode): OwnBitmap[] {
  return (info["dirty-bitmaps"] ?? []).flatMap(({ name = "", recording, count }) => {
    const match = NAME.exec(name);
    return match === null ? [] : [{ id: match[1]!, name, number: Number(match[2]), recording, count }];
  });
}

function addAction(node: string, name: string): TransactionAction {
  return { type: "block-dirty-bitmap-add", data: { node, name, granularity: BLOCK_SIZE_BYTES } };
}
