/** Decides what the guest writes. So the model knows every byte, and when it was written. */

import { DomainFolder } from "../../../node/hypervisors/domain-folder.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { pause, within } from "../../harness/waiting.ts";
import { type Contents, differenceOf, isSame, stampsOf } from "./contents.ts";
import type { Dice } from "./dice.ts";
import { Fault } from "./fault.ts";
import { type Model, ROOT_DISK } from "./model.ts";
import { RESTING } from "./read-log.ts";
import type { Site } from "./site.ts";
import { type Margins, nbdWriter, type Run, SECTOR_BYTES, serialWriter, type Writer } from "./writers.ts";

export const IDLE_GUEST: string = JSON.stringify({
  fillBytes: 0,
  opsPerSecond: 0,
  imageOpsPerSecond: 0,
  memoryPagesPerSecond: 0,
  touchedMemoryBytes: 0,
});

const WRITE_TIMEOUT_MS = 30_000;
const BUSY_PAUSE_MS = 40;
/** A frozen VM answers no write. */
const LAST_ANSWER_MS = 2000;

export type GuestParts = { site: Site; model: Model; dice: Dice };

export class Guest {
  readonly #deps: GuestParts;
  #stamp = 0;
  #wrongRead: Fault | undefined;
  /** The disks with the write that has no answer yet, and the time of its request. */
  #unanswered: { contents: Contents; sinceMs: number } | undefined;

  constructor(deps: GuestParts) {
    this.#deps = deps;
  }

  /** Writes once to each disk. */
  write(): Promise<void> {
    return this.#connected((round) => round());
  }

  /** Writes again and again while `work` runs. */
  async writeDuring<T>(work: Promise<T>): Promise<T> {
    let isOver = false;
    const writing = this.#connected(async (round) => {
      while (!isOver) await Promise.all([round(), pause(BUSY_PAUSE_MS)]);
    });
    const [result] = await Promise.all([work.finally(() => (isOver = true)), writing]);
    return result;
  }

  /**
   * Writes again and again while `work` runs, or until the guest has left its host: each write that was answered has to
   * survive. Call `settle` afterwards. A guest on QEMU does not write, because it would take its last order along.
   */
  async writeUntilGone<T>(work: Promise<T>): Promise<T> {
    if (this.#deps.model.bases !== undefined) return work;
    const { promise: givenUp, resolve: giveUp } = Promise.withResolvers<void>();
    let isOver = false;
    const writing = this.#connected(async (round) => {
      while (!isOver) await Promise.race([Promise.all([round(), pause(BUSY_PAUSE_MS)]), givenUp]);
    }).catch((error: unknown) => {
      // The guest's requests fail when it has left, but none may return wrong data.
      if (error instanceof Fault && error.kind === "wrong-contents") this.#wrongRead = error;
    });
    try {
      return await work;
    } finally {
      isOver = true;
      await Promise.race([writing, pause(LAST_ANSWER_MS)]);
      giveUp();
      await writing;
    }
  }

  /** A write without an answer may have happened or not. `files`: the VM's disks. */
  settle(files: Contents): void {
    if (this.#wrongRead !== undefined) throw this.#wrongRead;
    const last = this.#unanswered;
    this.#unanswered = undefined;
    if (last !== undefined && isSame(files, last.contents))
      this.#deps.model.history.wrote(last.contents, last.sinceMs);
  }

  /** Writes nothing while the VM is off or paused, or its host's disk is full: its writes would wait there. */
  async #connected(use: (round: () => Promise<void>) => Promise<void>): Promise<void> {
    const { site, model } = this.#deps;
    const { id, owner } = model.vm;
    const [isFull, isOnQemu] = [model.full.has(owner), model.bases !== undefined];
    // A guest on QEMU ignores its power button until it has booted, so wait for its answer in any case.
    if (!model.isRunning || model.vm.isPaused || model.lacksQuorum || (isFull && !isOnQemu)) return;
    const folder = new DomainFolder({ runDir: site.path(owner, "run"), id });
    const connecting = isOnQemu ? serialWriter(folder) : nbdWriter(folder);
    const writer = await within("the guest's answer", connecting, WRITE_TIMEOUT_MS);
    try {
      if (isFull) return;
      await use(async () => {
        for (const disk of writer.disks)
          await within(`a write to ${disk}`, this.#writeRun(disk, writer), WRITE_TIMEOUT_MS);
      });
    } finally {
      writer.close();
    }
  }

  /** The guest spares the resting blocks. It spares a spoilt one, because a write would end the damage. */
  #draw(disk: string, blocks: number, writer: Writer): Run {
    const { model, dice } = this.#deps;
    const spared = disk === ROOT_DISK ? (model.spoilt?.block ?? -1) : -1;
    const hasResting = disk === ROOT_DISK && model.bases === undefined;
    if (hasResting && model.history.present.number === 0) return RESTING;
    for (;;) {
      const run = writer.draw(disk, blocks, dice);
      if (hasResting && run.first < RESTING.first + RESTING.count) continue;
      if (spared < run.first || spared >= run.first + run.count) return run;
    }
  }

  /**
   * Reads the blocks that the guest is about to overwrite, and their neighbours. Throws if one is wrong. Returns some sectors
   * of the neighbours, so that the write covers them only in part. Reads nothing while the lab has damaged a block.
   */
  async #readBack(
    disk: string,
    stamps: Uint32Array,
    { first, count }: Run,
    writer: Writer,
  ): Promise<Margins | undefined> {
    const { model } = this.#deps;
    const [start, end] = [first - 1, first + count + 1];
    const isInside = start >= RESTING.first + RESTING.count && end <= stamps.length;
    if (writer.read === undefined || !isInside || model.spoilt !== undefined || model.isRotting)
      return undefined;
    const bytes = await writer.read(disk, { first: start, count: end - start });
    const found = stamps.slice();
    found.set(stampsOf(bytes), start);
    const difference = differenceOf(new Map([[disk, found]]), new Map([[disk, stamps]]));
    if (difference !== undefined) throw new Fault("wrong-contents", `the guest reads that ${difference}`);
    const marginBytes = (number: number): number => (number * SECTOR_BYTES) % BLOCK_SIZE_BYTES;
    const lastStart = bytes.length - BLOCK_SIZE_BYTES;
    return {
      before: bytes.subarray(BLOCK_SIZE_BYTES - marginBytes(first), BLOCK_SIZE_BYTES),
      after: bytes.subarray(lastStart, lastStart + marginBytes(count)),
    };
  }

  async #writeRun(disk: string, writer: Writer): Promise<void> {
    const { model, dice } = this.#deps;
    const { contents } = model.history.present;
    const stamps = new Uint32Array(model.vm.disks.get(disk)! / BLOCK_SIZE_BYTES);
    stamps.set(contents.get(disk)?.subarray(0, stamps.length) ?? []);
    const { first, count } = this.#draw(disk, stamps.length, writer);
    const margins = await this.#readBack(disk, stamps, { first, count }, writer);
    const run = stamps.subarray(first, first + count);
    const isZeroing = dice.chance(0.15) && run.some((stamp) => stamp !== 0);
    for (const block of run.keys()) run[block] = isZeroing ? 0 : ++this.#stamp;
    const write = { contents: new Map([...contents, [disk, stamps]]), sinceMs: Date.now() };
    this.#unanswered = write;
    await writer.write(disk, first, run, margins);
    this.#unanswered = undefined;
    model.history.wrote(write.contents, write.sinceMs);
  }
}
