/**
 * Tells a migration which blocks the guest writes, and lets it read the disks (PROTOCOL.md §4.3). If it can, it leaves the
 * guest on its own disks, and takes the rounds from harvests. From `switchOver` on, they come from our export.
 */

import { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type { VbdIndex } from "../../../../protocol/messages.ts";
import type { BlockStore } from "../../../../storage/blocks/block-store.ts";
import type { WrittenBlocks } from "../../attachment/attachment.ts";
import type { PassReader } from "../../attachment/pass-reader.ts";
import { runningDisks } from "../../snapshot/disks.ts";
import { addTo, type WriteTracker } from "../../snapshot/write-tracking.ts";
import type { SourceDeps } from "./source-deps.ts";

/** A check within a round harvests only after this time. */
const CHECK_EVERY_MS = 1000;
/** After the switch that clears the kernel's marks, the guest stays on our export for this time: pre-copy may be over. */
const STAY_MS = 2000;

/** One set of blocks for each disk. */
type Sets = readonly BlockBitmap[];
type RoundsDeps = Pick<SourceDeps, "attachment" | "clock" | "endReaders" | "refuseFrozen">;

/** The state of one `start`, until its `stop`. */
type Stage = {
  /** Undefined while the guest is on our export for good. */
  direct: { reader: PassReader; writes: WriteTracker } | undefined;
  switching?: Promise<readonly WrittenBlocks[]>;
  /** Blocks that the next round reports besides its own. */
  owed?: Sets | undefined;
};

export class DiskRounds {
  readonly #deps: RoundsDeps;
  /** One reader serves all stages, because a read may outlast its stage. */
  #reader: Promise<PassReader | undefined> | undefined;
  /** Tracks the writes from before the first harvest until the switch or the `stop`. */
  #writes: WriteTracker | undefined;
  #stage: Stage | undefined;
  #harvestedAtMs = 0;

  constructor(deps: RoundsDeps) {
    this.#deps = deps;
  }

  /** True while the guest may use its own disks. */
  get isDirect(): boolean {
    return this.#stage?.direct !== undefined;
  }

  /** True while other jobs may read the disks too. */
  get areShared(): boolean {
    return this.isDirect && this.#stage?.switching === undefined;
  }

  /** Makes the first harvest, which need not wait for the destination. Without this call, `start` switches at once. */
  prepare(): void {
    const { attachment } = this.#deps;
    if (attachment.openPassReader === undefined) return;
    this.#writes = runningDisks(attachment).writes.track();
    this.#reader = attachment.openPassReader();
  }

  /** Begins the rounds. Returns the blocks that the VM has written in its present generation. */
  async start(): Promise<readonly WrittenBlocks[]> {
    const { attachment, clock } = this.#deps;
    const stage: Stage = { direct: undefined };
    this.#stage = stage;
    const reader = await this.#reader;
    if (reader === undefined) return this.switchOver();
    await attachment.reserveForMigration?.({ isEarly: true });
    const writes = await this.#track(reader).catch(() => undefined);
    if (writes?.peek() === undefined) return this.switchOver();
    stage.direct = { reader, writes };
    this.#harvestedAtMs = clock.nowMs();
    const untrustedReasons = attachment.untrusted();
    // The tracker has the blocks of a half-done harvest, which are not in the logs yet.
    return addTo(attachment.written(), this.take()).map((written, vbd) => {
      const untrusted = untrustedReasons[vbd];
      return untrusted === undefined ? { written } : { written, untrusted };
    });
  }

  /** Returns a tracker that is older than the last harvest. It has missed writes if the disks cannot be used directly. */
  async #track(reader: PassReader): Promise<WriteTracker> {
    // If the early tracker has missed writes, the logs count every block as written.
    const early = this.#writes?.peek() === undefined ? undefined : this.#writes;
    this.#writes = early ?? runningDisks(this.#deps.attachment).writes.track();
    if (early === undefined || reader.keepsMarks) await nextPass(reader);
    return this.#writes;
  }

  /** Learns of the guest's latest writes, for `take`. A check does so only now and then. */
  async harvest({ isCheck = false } = {}): Promise<void> {
    const { clock } = this.#deps;
    const stage = this.#stage;
    const reader = stage?.direct?.reader;
    if (reader === undefined || (isCheck && clock.nowMs() - this.#harvestedAtMs < CHECK_EVERY_MS)) return;
    try {
      await (isCheck ? reader.harvest() : nextPass(reader));
    } catch {
      // A check can do without: another program may use QEMU's NBD server for a while. Otherwise NBD mode may still
      // work, as on a full file system. If it does not, its error names the cause.
      if (!isCheck && stage === this.#stage) await this.switchOver();
    }
    this.#harvestedAtMs = clock.nowMs();
  }

  /** Returns the writes that are known, and that no earlier call has returned. Throws if some were missed. */
  take(): Sets {
    const { attachment } = this.#deps;
    const writes = this.#stage?.direct?.writes;
    attachment.refuseOutdated?.();
    return this.withOwed(writes === undefined ? attachment.takeRound() : this.#tracked(writes));
  }

  /** Adds the blocks that no round has reported yet to the last round, which the fence takes. */
  withOwed(blocks: Sets): Sets {
    const stage = this.#stage;
    if (stage?.owed === undefined) return blocks;
    addTo(blocks, stage.owed);
    stage.owed = undefined;
    return blocks;
  }

  #tracked(writes: WriteTracker): Sets {
    const blocks = writes.take();
    if (blocks !== undefined) return blocks;
    const { lostBecause } = runningDisks(this.#deps.attachment).writes;
    throw new Error(`the guest's last writes are not known: ${lostBecause}`);
  }

  /** Moves the guest to our export until `stop`. Returns the same as `start`. Idempotent. */
  switchOver(): Promise<readonly WrittenBlocks[]> {
    const stage = this.#stage;
    if (stage === undefined) return Promise.resolve([]);
    stage.switching ??= this.#switch(stage);
    return stage.switching;
  }

  async #switch(stage: Stage): Promise<readonly WrittenBlocks[]> {
    const { attachment, endReaders, refuseFrozen } = this.#deps;
    const steps = [
      endReaders,
      refuseFrozen,
      () => attachment.beginWindow(),
      () => attachment.reserveForMigration?.(),
    ];
    for (const step of steps) {
      await step?.();
      // A further step would keep the guest on our export after `stop`.
      if (stage !== this.#stage) return [];
    }
    // No await from here on: each write ends either before the tracker is read, or within the export's round.
    if (stage.direct !== undefined) {
      const last = this.#tracked(stage.direct.writes);
      stage.owed = stage.owed === undefined ? last : addTo(stage.owed, last);
      stage.direct = undefined;
    }
    this.#writes?.stop();
    return attachment.startRounds();
  }

  store(vbd: VbdIndex): BlockStore {
    return this.#stage?.direct?.reader.stores[vbd] ?? this.#deps.attachment.store(vbd);
  }

  /** Call this with blocks that differ from their checksums, though no harvest shows a write. The next round has them. */
  putOff(vbd: VbdIndex, blocks: BlockBitmap): void {
    const stage = this.#stage;
    if (stage === undefined) return;
    stage.owed ??= this.#deps.attachment.written().map(({ blockCount }) => new BlockBitmap(blockCount));
    stage.owed[vbd]!.union(blocks);
  }

  /** Ends the rounds. The guest may use its own disks again. */
  stop(): void {
    this.#writes?.stop();
    this.#stage = undefined;
    this.#deps.attachment.stopRounds();
  }

  /** Call this when no further `start` follows. Never rejects. */
  async close(): Promise<void> {
    this.#writes?.stop();
    await (await this.#reader)?.close().catch(() => undefined);
  }
}

function nextPass(reader: PassReader): Promise<void> {
  return reader.keepsMarks ? reader.clearMarks({ stayMs: STAY_MS }) : reader.harvest();
}
