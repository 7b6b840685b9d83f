/**
 * A guest that uses its disks directly, and the tracker of its writes (POINTS.md §22.12). Its last write stays in flight
 * until the next one, or until the disks are switched:
 *
 * - QEMU has changed the disk by then, but not marked the blocks. Its harvest clears the marks.
 * - The kernel has marked the blocks, but not changed the disk. It never clears a mark.
 */

import { closeSync, openSync, readFileSync, writeSync } from "node:fs";
import type { Attachment } from "../../../node/data/attachment/attachment.ts";
import { NbdAttachment, type NbdVbd } from "../../../node/data/attachment/nbd-attachment.ts";
import type { Harvest, VbdHolder } from "../../../node/data/attachment/vbd-holder.ts";
import {
  WindowedAttachment,
  type WindowedOptions,
} from "../../../node/data/attachment/windowed-attachment.ts";
import { overridden } from "../../../node/system/overridden.ts";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { type BlockRun, blockCountOf } from "../../../protocol/units.ts";
import { type BlockStore, blocksTouched } from "../../../storage/blocks/block-store.ts";
import { SerialQueue } from "../../../storage/queues.ts";

export type TrackerKind = "qemu" | "kernel";
type Mark = BlockRun & { vbd: number };

/** The guest writes this disk with direct I/O. */
const UNCACHED_VBD = 1;

export class DirectGuest implements VbdHolder {
  readonly keepsMarks: boolean;
  isDirect = false;
  /** How often the disks were switched to the daemon. */
  windows = 0;
  /** Requests to the daemon take turns with the switch away from it. */
  readonly requests = new SerialQueue();
  /** Called after the marks were read, and before a switch to the daemon. May write. */
  meanwhile: () => Promise<void> | void = () => undefined;
  readonly #trackers = new Map<string, Mark[]>();
  #vbds: readonly NbdVbd[] = [];
  #inFlight: (() => void) | undefined;
  #trackersBegun = 0;

  constructor(kind: TrackerKind) {
    this.keepsMarks = kind === "kernel";
  }

  /** Opens the disks, as a daemon does. `isOn` says whether the guest runs. */
  async attach(options: WindowedOptions, isOn: () => boolean): Promise<Attachment> {
    this.#vbds = options.vbds;
    await this.toExports();
    const window = await NbdAttachment.open({ ...options, trackers: [...this.#trackers.keys()] });
    const attachment = new DirectAttachment(
      options,
      window,
      overridden<VbdHolder>(this, { isSettled: async () => isOn() }),
    );
    await attachment.beginWindow();
    await attachment.endWindow();
    return attachment;
  }

  /** Begins a write while `isDirect` is true. Calls `landed` when the disk has changed. */
  write(vbd: number, offset: number, data: Uint8Array, landed = (): void => undefined): void {
    this.drain();
    const mark = (): void => {
      for (const marks of this.#trackers.values()) marks.push({ vbd, ...blocksTouched(offset, data.length) });
    };
    const land = (): void => {
      // A URL, so that a simulated machine does not take this for a write of its daemon.
      const fd = openSync(new URL(`file://${this.#vbds[vbd]!.path}`), "r+");
      writeSync(fd, data, 0, data.length, offset);
      closeSync(fd);
      landed();
    };
    (this.keepsMarks ? mark : land)();
    this.#inFlight = this.keepsMarks ? land : mark;
  }

  /** Completes the write in flight. */
  drain(): void {
    this.#inFlight?.();
    this.#inFlight = undefined;
  }

  loseTrackers(): void {
    this.#trackers.clear();
  }

  async isSettled(): Promise<boolean> {
    return true;
  }

  async toExports(): Promise<void> {
    await this.meanwhile();
    this.drain();
    this.isDirect = false;
    this.windows += 1;
  }

  async directDisks(): Promise<number[]> {
    return this.#vbds.length > UNCACHED_VBD ? [UNCACHED_VBD] : [];
  }

  toNative(): Promise<void> {
    return this.requests.run(async () => void (this.isDirect = true));
  }

  async track(): Promise<string> {
    const tracker = `tracker-${++this.#trackersBegun}`;
    this.#trackers.set(tracker, []);
    return tracker;
  }

  async isTracking(tracker: string): Promise<boolean> {
    return this.#trackers.has(tracker);
  }

  async isUnwritten(tracker: string): Promise<boolean> {
    this.drain();
    return !this.keepsMarks && this.isDirect && this.#trackers.get(tracker)?.length === 0;
  }

  async written(tracker: string): Promise<BlockBitmap[]> {
    return this.#setsOf(this.#marksOf(tracker));
  }

  async harvest(tracker: string): Promise<Harvest> {
    const marks = this.#marksOf(tracker);
    const [written, cleared] = [this.#setsOf(marks), this.keepsMarks ? 0 : marks.length];
    await this.meanwhile();
    return { written, forget: async () => void marks.splice(0, cleared) };
  }

  async forget(tracker: string): Promise<void> {
    this.#trackers.delete(tracker);
  }

  #marksOf(tracker: string): Mark[] {
    const marks = this.#trackers.get(tracker);
    if (marks === undefined) throw new Error("the tracker is gone");
    return marks;
  }

  #setsOf(marks: readonly Mark[]): BlockBitmap[] {
    const sets = this.#vbds.map(({ sizeBytes }) => new BlockBitmap(blockCountOf(sizeBytes)));
    for (const { vbd, start, count } of marks) sets[vbd]!.addRange(start, count);
    return sets;
  }
}

class DirectAttachment extends WindowedAttachment {
  readonly way = "simulated";
  readonly #holder: VbdHolder;
  readonly #vbds: readonly NbdVbd[];
  /** The host's page cache at its worst: it has missed all direct writes since the first use of a store. */
  readonly #oldPages = new WeakMap<BlockStore, Buffer>();

  constructor(options: WindowedOptions, window: NbdAttachment, holder: VbdHolder) {
    super(options, { holder: "the simulation", mode: { kind: "window", window } });
    this.#holder = holder;
    this.#vbds = options.vbds;
  }

  override store(vbd: number): BlockStore {
    const store = super.store(vbd);
    if (!this.isNative || vbd !== UNCACHED_VBD) return store;
    const pages = this.#oldPages.get(store) ?? readFileSync(this.#vbds[vbd]!.path);
    this.#oldPages.set(store, pages);
    return overridden(store, { read: (offset, target) => void pages.copy(target, 0, offset) });
  }

  protected async connect(): Promise<VbdHolder> {
    return this.#holder;
  }

  protected release(): void {}

  protected mayLeave(): boolean {
    return true;
  }
}
