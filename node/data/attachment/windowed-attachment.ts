/**
 * An attachment whose guest normally uses the files or devices of its disks directly (native). Only in NBD mode (a
 * "window" in identifiers), as at the end of a migration, does its I/O go through our NBD export.
 *
 *     native                          beginWindow ──▶    NBD mode
 *     QEMU or the kernel ("holder")                      our server (an NbdAttachment)
 *     tracks the guest's writes       ◀── endWindow      tracks the guest's writes
 *
 * In NBD mode everything works as with the `nbd` attachment. A VM starts, migrates and ends in NBD mode.
 *
 * Outside NBD mode only the holder knows what the guest writes, and it forgets that when it ends. So each disk's log
 * durably names the holder's tracker until the tracker's blocks have been added to the log. If the tracker is gone by
 * then, the log is untrusted, and the next migration compares hashes. While the guest is moved, both sides track for a
 * while, so no write is missed.
 */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { assert, messageOf } from "../../../protocol/errors.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import { type BlockRun, blockCountOf, type Generation } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { untilAnswering } from "../../../storage/files/hanging-disks.ts";
import { usedPath } from "../../../storage/files/held-file.ts";
import { dropDeviceCaches } from "../../../storage/files/page-cache.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { Log } from "../../system/log.ts";
import type { ArrivalCounts, ArrivedBlocks, Attachment, FencedWrites, WrittenBlocks } from "./attachment.ts";
import { type PointAccess, pointsInWindow } from "./domain-cut.ts";
import { addHarvest, growNative, NativeVbds, ownersOf, refuseResized, sizesOf } from "./native-vbds.ts";
import { NbdAttachment, type NbdAttachmentOptions } from "./nbd-attachment.ts";
import { PassReader } from "./pass-reader.ts";
import type { VbdHolder } from "./vbd-holder.ts";
import { atTheEnd, VbdSpace } from "./vbd-space.ts";
import type { WriteWitness } from "./write-witness.ts";

export type WindowedOptions = NbdAttachmentOptions & {
  log: Log;
  /**
   * How often the blocks that the guest wrote directly to its disk, not through our export, are added to our logs (a
   * "harvest"). Undefined: never.
   */
  harvestEveryMs?: number;
  /**
   * True if a write to a full file system fails while the guest uses the files directly. Each file then gets all of its
   * disk space first (vbd-space.ts).
   */
  allocatesFiles?: boolean;
};

export type Mode = { kind: "window"; window: NbdAttachment } | { kind: "native"; native: NativeVbds };

export abstract class WindowedAttachment implements Attachment {
  readonly generation: Generation;
  readonly #options: WindowedOptions;
  readonly #holderName: string;
  #mode: Mode;
  readonly #space: VbdSpace | undefined;
  /**
   * True while a caller needs the guest's I/O on our exports: from `beginWindow` until `endWindow` or `stopRounds`.
   */
  #isHeld = false;
  /** How many readers of snapshots need the guest's I/O on our exports. */
  #readers = 0;
  #isFenced: boolean;
  /** The last attempt to end NBD mode has failed, for example while libvirt restarted. */
  #isEndOwed = false;
  /**
   * Per disk: why the record of its written blocks cannot be trusted. Kept when the guest goes back to using its disks
   * directly.
   */
  #untrustedReasons: readonly (string | undefined)[] = [];
  #counts: ArrivalCounts = { pushed: 0, pulled: 0, superseded: 0, late: 0 };
  readonly #queue = new SerialQueue();
  #closing: Promise<void> | undefined;
  #harvesting: NodeJS.Timeout | undefined;

  /** `holder`: whether QEMU or the kernel has the guest's disks open; used in log messages. */
  protected constructor(options: WindowedOptions, { holder, mode }: { holder: string; mode: Mode }) {
    this.generation = options.generation;
    this.#options = options;
    this.#holderName = holder;
    this.#isFenced = options.held === true;
    this.#mode = mode;
    if (options.allocatesFiles === true) this.#space = new VbdSpace(options);
    if (options.harvestEveryMs !== undefined) {
      this.#harvesting = setInterval(() => this.later(() => this.#harvest()), options.harvestEveryMs);
      this.#harvesting.unref();
    }
  }

  /**
   * Returns the options with which the disks of an arriving VM are opened. The VM starts on our exports. With these
   * options, it begins to use its disks directly as soon as its last missing block has arrived.
   */
  protected static relaxedWhenComplete(
    { incoming }: Pick<NbdAttachmentOptions, "incoming">,
    attachment: () => WindowedAttachment | undefined,
  ): Pick<NbdAttachmentOptions, "incoming"> {
    if (incoming === undefined) return {};
    const complete = (): void => {
      incoming.complete();
      attachment()?.relax();
    };
    return { incoming: { ...incoming, complete } };
  }

  /** Connects to QEMU or the kernel, whichever has the guest's disks open; undefined if neither has. */
  protected abstract connect(): Promise<VbdHolder | undefined>;

  /** Releases the connection to the process that has the guest's disks open. */
  protected abstract release(): void;

  abstract get way(): string;

  // The next methods begin and end NBD mode (the "window"), in which the guest's I/O goes through our exports.

  /** True if the guest uses its disks without our exports. */
  get isNative(): boolean {
    return this.#mode.kind === "native";
  }

  beginWindow(): Promise<void> {
    this.#isHeld = true;
    return this.exclusive(() => this.openWindow());
  }

  endWindow(): Promise<void> {
    this.#isHeld = false;
    return this.exclusive(() => this.#endWindow());
  }

  get points(): PointAccess {
    return pointsInWindow({
      need: (change) => (this.#readers += change),
      open: () => this.exclusive(() => this.openWindow()),
      relax: () => this.relax(),
      idle: () => this.#queue.idle(),
      window: () => this.window(),
      refuseBypass: () => this.refuseBypass(),
      since: this.#options.since,
    });
  }

  async openPassReader(): Promise<PassReader | undefined> {
    try {
      return await this.exclusive(() => this.#openPassReader());
    } catch (error) {
      // NBD mode may work all the same, as on a full file system. If it does not, its error names the cause.
      this.#options.log.info("the disks cannot be read while the guest uses them directly", {
        reason: messageOf(error),
      });
      return undefined;
    }
  }

  async #openPassReader(): Promise<PassReader | undefined> {
    this.refuseOutdated();
    const holder = this.isClosing ? undefined : await this.connect();
    if (holder === undefined || this.missing().some(({ population }) => population > 0)) return undefined;
    if (this.#mode.kind === "window") await this.settleOwed(holder, this.#mode.window);
    else await this.#harvest("point");
    const { begin, end } = this.points;
    const harvest = (): Promise<void> => this.exclusive(() => this.#harvest("point"));
    const store = (vbd: VbdIndex): BlockStore => {
      this.refuseOutdated();
      if (this.isClosing) throw new Error("the VM's disks were closed");
      return this.store(vbd);
    };
    const isUnwritten = (): Promise<boolean> => this.exclusive(() => this.#isUnwritten());
    return PassReader.open({ begin, end, store, harvest, isUnwritten }, holder, this.#options.vbds);
  }

  async #isUnwritten(): Promise<boolean> {
    const { tracker } = this;
    if (tracker === undefined || this.isClosing) return false;
    refuseResized(this.#options.vbds);
    return (await (await this.connect())?.isUnwritten?.(tracker)) === true;
  }

  refuseOutdated(): void {
    if (this.#options.guest?.isOutdated) throw new Error("its guest ended");
  }

  harvest(): Promise<void> {
    return this.exclusive(() => this.#harvest());
  }

  distrustChanged(): Promise<void> {
    return this.exclusive(() => this.window().distrustChanged());
  }

  async whileBooting(boot: () => Promise<void>): Promise<void> {
    // Keep the guest on our exports meanwhile: its direct writes would look like another program's.
    this.#readers += 1;
    try {
      await this.window().whileBooting(boot);
    } finally {
      this.#readers -= 1;
    }
  }

  get witnesses(): readonly WriteWitness[] {
    return this.#mode.kind === "window" ? this.#mode.window.witnesses : [];
  }

  grow(sizesBytes: readonly number[]): Promise<void> {
    return this.exclusive(async () => {
      if (this.#closing !== undefined) return;
      if (this.#mode.kind === "window") await this.#growWindow(this.#mode.window, sizesBytes);
      else {
        await growNative(this.#options, sizesBytes);
        // Tell QEMU the new size first, so that its tracker also covers the new blocks.
        await (await this.connect())?.grow?.();
        await this.openWindow();
      }
      await this.#endWindow();
    });
  }

  resizeImage(vbd: number, sizeBytes: number): Promise<void> {
    return this.exclusive(async () => {
      const holder = await this.connect();
      if (holder?.resizeImage === undefined) throw new Error("the VM's QEMU does not answer");
      await holder.resizeImage(vbd, sizeBytes);
    });
  }

  async #growWindow(window: NbdAttachment, sizesBytes: readonly number[]): Promise<void> {
    const holder = await this.connect();
    await this.settleOwed(holder, window);
    await window.grow(sizesBytes);
    await holder?.grow?.();
    await window.renewWitnesses();
  }

  protected async openWindow(): Promise<void> {
    await this.#untilDisksAnswer();
    if (this.#closing !== undefined) return;
    if (this.#mode.kind === "window") {
      await this.undoBypass(this.#mode.window);
      // QEMU may have started or ended since the last check: add to our logs what its trackers still know.
      const holder = await this.connect();
      return this.settleOwed(holder, this.#mode.window);
    }
    const { native } = this.#mode;
    refuseResized(this.#options.vbds);
    const holder = await this.connect();
    if (holder === undefined) return this.windowAfterDeath();
    // Flush before the guest is moved to our exports. Otherwise the move would do it, and the guest would wait.
    await native.flush();
    const window = await this.#openExports([native.tracker]);
    try {
      await window.receiveGuest(holder);
    } catch (error) {
      await window.close();
      throw error;
    }
    this.#mode = { kind: "window", window };
    await native.close();
    await this.settle(holder, window, native.tracker);
  }

  /**
   * Lets the guest use its disks directly again, unless its I/O is still needed on our exports. If this fails, its
   * I/O is slower but just as safe.
   */
  protected relax(): void {
    this.later(() => this.#endWindow());
  }

  async #endWindow(): Promise<void> {
    await this.#untilDisksAnswer();
    if (this.#mode.kind === "native" || this.#isNeeded(this.#mode.window)) return;
    if (this.#closing !== undefined) return;
    const mayGoOn = (): boolean => !this.#isHeld && this.#readers === 0 && this.#closing === undefined;
    this.#isEndOwed = true;
    await this.#endWindowOf(this.#mode.window, mayGoOn);
    this.#isEndOwed = false;
  }

  /** Tries again to end NBD mode, if that has failed. Never rejects: the next harvest tries once more. */
  protected async endOwedWindow(): Promise<void> {
    if (this.#isEndOwed) await this.#endWindow().catch(() => undefined);
  }

  async #endWindowOf(window: NbdAttachment, mayGoOn: () => boolean): Promise<void> {
    refuseResized(this.#options.vbds);
    const holder = await this.connect();
    if (holder === undefined) return;
    if ((await this.#space?.take(window, mayGoOn).finally(() => window.renewWitnesses())) === false) return;
    if (!(await holder.isSettled())) return;
    // A disk may have grown before this process started. Tell the guest's hypervisor, so that the next tracker covers
    // the new blocks too.
    if (await holder.isSmaller?.()) await this.#growWindow(window, sizesOf(this.#options.vbds));
    const tracker = await this.#nextTracker(holder, window);
    let native: NativeVbds | undefined;
    try {
      // Do the steps that can fail while the guest is still on our exports. If one fails, the guest stays there.
      native = new NativeVbds(this.#options.vbds, tracker);
      // Check for a bypass only after the tracker has started: it records all later writes that bypass our exports.
      const bypass = await holder.bypass?.();
      if (bypass !== undefined) await window.distrust(bypass.message);
      await window.setTracker(tracker);
      await window.flush();
      await holder.toNative(window);
    } catch (error) {
      await native?.close();
      // A switch that failed halfway leaves a disk off our exports, and `settle` ends the tracking of its writes.
      // Ignore an error: if the holder does not answer, `settle` distrusts the logs.
      const bypass = await holder.bypass?.().catch(() => undefined);
      if (bypass !== undefined) await window.distrust(bypass.message);
      await this.settle(holder, window, tracker);
      throw error;
    }
    native.written = window.written();
    this.#counts = window.counts();
    this.#untrustedReasons = this.untrusted();
    this.#mode = { kind: "native", native };
    await window.close();
  }

  /** Each switch examines and opens the files with synchronous calls. */
  #untilDisksAnswer(): Promise<void> {
    return untilAnswering(this.#options.vbds.map(({ path }) => path));
  }

  #isNeeded(window: NbdAttachment): boolean {
    if (this.#isHeld || this.#readers > 0 || this.#isFenced || this.#options.vbds.length === 0) return true;
    return window.missing().some(({ population }) => population > 0);
  }

  /**
   * Adds the blocks that a tracker has recorded to our logs, and removes the tracker. The guest must be on our exports.
   * Rejects if the logs cannot be written because their file system is full. The logs then still name the tracker,
   * which goes on recording until a later attempt succeeds.
   */
  protected async settle(
    holder: VbdHolder | undefined,
    window: NbdAttachment,
    tracker: string,
  ): Promise<void> {
    const written = await this.#writtenBy(holder, tracker);
    if (typeof written === "string") {
      const reason = `the list of changed blocks in ${this.#holderName} was lost: ${written}`;
      this.#options.log.warn("some writes to a disk may not have been tracked", {
        generation: this.generation,
        reason,
      });
      await window.distrust(reason);
    } else await window.addWritten(written);
    await window.setTracker("");
    await holder?.forget(tracker).catch(() => undefined);
  }

  /** Returns the blocks that the tracker has recorded, or a text that says why they are not known. */
  async #writtenBy(holder: VbdHolder | undefined, tracker: string): Promise<readonly BlockBitmap[] | string> {
    if (holder === undefined) return "it exited before its changed blocks could be read";
    return holder.written(tracker).catch(messageOf);
  }

  /**
   * The logs of written blocks may still name trackers whose blocks have not been added yet: adds them now. Do this
   * before a migration copies anything, because the migration finds the written blocks only in the logs.
   */
  protected async settleOwed(holder: VbdHolder | undefined, window: NbdAttachment): Promise<void> {
    for (const owner of ownersOf(window)) await this.settle(holder, window, owner);
  }

  /**
   * Returns the id of the tracker for the time in which the guest will use its disks directly. If the logs still name a
   * tracker that records, that one is used again. Replacing it would need disk space, and a full file system would keep
   * the guest on our exports.
   */
  async #nextTracker(holder: VbdHolder, window: NbdAttachment): Promise<string> {
    const [owner = "", ...others] = new Set(window.trackers());
    const isSure =
      others.length === 0 && window.untrusted().every((untrustedReason) => untrustedReason === undefined);
    if (owner !== "" && isSure && (await holder.isTracking(owner))) return owner;
    await this.settleOwed(holder, window);
    return holder.track();
  }

  /**
   * Exports the disks again after the guest's QEMU has ended and its record of the guest's writes is lost. The logs of
   * written blocks still name QEMU's tracker, so opening them here marks them as untrusted.
   */
  protected async windowAfterDeath(): Promise<void> {
    assert(this.#mode.kind === "native", "in NBD mode nothing is lost with the holder");
    const { native } = this.#mode;
    await dropDeviceCaches(this.#options.vbds.map(usedPath));
    const window = await this.#openExports([]);
    this.#mode = { kind: "window", window };
    await native.close();
    const reason = window.untrusted().find((one) => one !== undefined);
    this.#options.log.warn(
      `${this.#holderName} ended while the guest used its disks directly, so its changed blocks are unknown`,
      {
        generation: this.generation,
        reason,
      },
    );
  }

  #openExports(trackers: readonly string[]): Promise<NbdAttachment> {
    const {
      incoming: _incoming,
      held: _held,
      untrustedReasons: _untrustedReasons,
      ...options
    } = this.#options;
    return NbdAttachment.open({ ...options, trackers });
  }

  async #harvest(purpose?: "point"): Promise<void> {
    // The guest had to stay on our exports because the file system was full. It may have space by now, so try again.
    if (this.#mode.kind === "window" && this.#space?.obstacle !== undefined) return this.#endWindow();
    if (this.#mode.kind === "window") return this.endOwedWindow();
    if (this.#closing !== undefined) return;
    const { native } = this.#mode;
    const holder = await this.connect();
    if (holder === undefined || (await holder.isUnwritten?.(native.tracker))) return;
    if ((await holder.usesExports?.()) || !(await holder.isTracking(native.tracker))) {
      await this.openWindow();
      return this.#endWindow();
    }
    const { written, forget } = await holder.harvest(native.tracker, purpose);
    this.#options.since?.union(written);
    const known: BlockBitmap[] = [];
    for (const [vbd, bitmap] of written.entries()) {
      const harvest = { tracker: native.tracker, written: bitmap };
      known.push(await addHarvest(this.#options.vbds[vbd]!, harvest, this.#options));
    }
    native.written = known;
    await forget();
  }

  // The next methods are used by migrations.

  startRounds(): readonly WrittenBlocks[] {
    const window = this.window();
    assert(ownersOf(window).length === 0, "a tracker knows of writes that the logs do not have");
    const untrustedReasons = this.untrusted();
    return window.startRounds().map(({ written }, vbd) => {
      const untrusted = untrustedReasons[vbd];
      return untrusted === undefined ? { written } : { written, untrusted };
    });
  }

  takeRound(): readonly BlockBitmap[] {
    return this.window().takeRound();
  }

  roundOf(vbd: VbdIndex): BlockBitmap | undefined {
    return this.#mode.kind === "window" ? this.#mode.window.roundOf(vbd) : undefined;
  }

  expectFreeze(): Promise<void> {
    return this.window().expectFreeze();
  }

  stopRounds(): void {
    if (this.#mode.kind === "window") this.#mode.window.stopRounds();
    this.#isHeld = false;
    this.relax();
  }

  throttleWrites(share: number): void {
    this.window().throttleWrites(share);
  }

  async fence(): Promise<FencedWrites> {
    this.refuseOutdated();
    this.#isFenced = true;
    return this.window().fence();
  }

  unfence(): void {
    this.#isFenced = false;
    if (this.#mode.kind === "window") this.#mode.window.unfence();
  }

  store(vbd: VbdIndex): BlockStore {
    return this.#mode.kind === "window" ? this.#mode.window.store(vbd) : this.#mode.native.stores[vbd]!;
  }

  /**
   * Makes durable what the guest has written so far. While the guest uses its disks directly, it may go on writing
   * during the flush.
   */
  async flush(): Promise<void> {
    await (this.#mode.kind === "window" ? this.#mode.window.flush() : this.#mode.native.flush());
  }

  written(): readonly BlockBitmap[] {
    if (this.#mode.kind === "window") return this.#mode.window.written();
    return this.#mode.native.written.map((bitmap) => bitmap.clone());
  }

  writtenOf(vbd: VbdIndex): BlockBitmap | undefined {
    return this.#mode.kind === "window" ? this.#mode.window.writtenOf(vbd) : this.#mode.native.written[vbd];
  }

  untrusted(): readonly (string | undefined)[] {
    const found = this.#mode.kind === "window" ? this.#mode.window.untrusted() : [];
    return this.#options.vbds.map((_, vbd) => found[vbd] ?? this.#untrustedReasons[vbd]);
  }

  missing(): readonly BlockBitmap[] {
    if (this.#mode.kind === "window") return this.#mode.window.missing();
    return this.#options.vbds.map(({ sizeBytes }) => new BlockBitmap(blockCountOf(sizeBytes)));
  }

  counts(): ArrivalCounts {
    return this.#mode.kind === "window" ? this.#mode.window.counts() : { ...this.#counts };
  }

  async arrive(vbd: VbdIndex, blocks: ArrivedBlocks): Promise<void> {
    // While the guest uses its disks directly, no block is missing, so the received blocks are late and are dropped.
    if (this.#mode.kind === "window") await this.#mode.window.arrive(vbd, blocks);
  }

  waitedFor(): readonly { vbd: VbdIndex; runs: readonly BlockRun[] }[] {
    return this.#mode.kind === "window" ? this.#mode.window.waitedFor() : [];
  }

  waitForSpace(): readonly VbdIndex[] {
    return this.#mode.kind === "window" ? this.#mode.window.waitForSpace() : [];
  }

  stopWaiting(): void {
    if (this.#mode.kind === "window") this.#mode.window.stopWaiting();
  }

  /**
   * Closes the disks in this process. A guest that uses its disks directly goes on doing so, and its tracker is found
   * again when the disks are opened next.
   */
  close(): Promise<void> {
    this.#closing ??= this.#close();
    return this.#closing;
  }

  async #close(): Promise<void> {
    clearInterval(this.#harvesting);
    await this.exclusive(async () => {
      if (this.#mode.kind === "window") await this.#leaveNative(this.#mode.window);
      if (this.#mode.kind === "window") await this.#mode.window.close();
      else await this.#mode.native.close();
    });
    this.release();
  }

  /** Lets a running guest use its disks directly, so that it does not have to wait until the daemon is back. */
  async #leaveNative(window: NbdAttachment): Promise<void> {
    const isWhole = window.missing().every(({ population }) => population === 0);
    if (this.#isFenced || !isWhole || !this.mayLeave()) return;
    window.stopRounds();
    await this.#endWindowOf(window, atTheEnd()).catch((error: unknown) => this.#warn(error));
  }

  /** True if the guest can use its disks without this process. */
  protected abstract mayLeave(): boolean;

  // The next members are for subclasses.

  /** Rejects if another program has taken a disk off our exports in NBD mode. */
  protected async refuseBypass(): Promise<void> {}

  /** Moves disks back to our exports that a failed attempt to end NBD mode has left in direct use. */
  protected async undoBypass(_window: NbdAttachment): Promise<void> {}

  protected get isClosing(): boolean {
    return this.#closing !== undefined;
  }

  /**
   * Used in `way`: why the guest stays on our exports although no migration needs that. Empty if there is no such
   * reason.
   */
  protected get obstacle(): string {
    const obstacle = this.#space?.obstacle;
    return obstacle === undefined ? "" : ` (${obstacle})`;
  }

  protected window(): NbdAttachment {
    assert(this.#mode.kind === "window", "a disk is migrated only through the daemon");
    return this.#mode.window;
  }

  /**
   * The id of the tracker that records the guest's writes while the guest uses its disks directly; otherwise
   * undefined.
   */
  protected get tracker(): string | undefined {
    return this.#mode.kind === "native" ? this.#mode.native.tracker : undefined;
  }

  protected exclusive<T>(work: () => Promise<T>): Promise<T> {
    return this.#queue.run(work);
  }

  protected later(work: () => Promise<void>): void {
    if (this.#closing !== undefined) return;
    void this.exclusive(work).catch((error: unknown) => {
      if (!this.isExpected(error)) this.#warn(error);
    });
  }

  /** True for an error that other code handles, so that it is not logged here. */
  protected isExpected(_error: unknown): boolean {
    return false;
  }

  #warn(error: unknown): void {
    const reason = messageOf(error);
    this.#options.log.warn("a disk's I/O could not be switched to or from the daemon", {
      generation: this.generation,
      reason,
    });
  }
}
