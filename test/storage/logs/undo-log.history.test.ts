/**
 * Tests the undo log of a replica's copy. Blocks of the next point arrive in any order and many at a time, disk operations
 * end late or fail half way, the vbd grows, and the daemon is killed or the host loses power at any operation. Whenever
 * the copy is rolled back, it must hold exactly what it held at its last whole point, and still do so after another loss
 * of power.
 */

import { describe, expect, it } from "vitest";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { UndoLog } from "../../../storage/logs/undo-log.ts";
import type { UndoStore } from "../../../storage/logs/undo-store.ts";
import { ManualBlockStore, UNIT_BYTES, unitsAsBytes } from "../blocks/manual-block-store.ts";
import { Crash, CrashingByteFile } from "../files/crashing-byte-file.ts";
import { forSeeds, type Random, settle } from "../random.ts";

describe("undo log under random writes and crashes", () => {
  it("after a roll-back, the copy is as at its last whole point", async () => {
    const total = { rollBacks: 0, interrupted: 0 };
    await forSeeds(250, async (random) => {
      const world = new ReplicaWorld(random);
      await world.run();
      total.rollBacks += world.rollBacks;
      total.interrupted += world.interrupted;
    });
    // The test would prove nothing if the random steps never got this far.
    expect(total.rollBacks).toBeGreaterThan(300);
    expect(total.interrupted).toBeGreaterThan(30);
  });
});

class ReplicaWorld {
  readonly #random: Random;
  /** What the copy held at the last whole point. */
  #point: number[];
  #copy: ManualBlockStore;
  #file: CrashingByteFile;
  #log!: UndoLog;
  #over!: UndoStore;
  #lastValue = 1000;
  #running = new Set<Promise<unknown>>();
  rollBacks = 0;
  interrupted = 0;

  constructor(random: Random) {
    this.#random = random;
    // An odd number of units: the last block is short.
    this.#point = Array.from({ length: 3 + random.below(40) }, () =>
      random.chance(0.3) ? 0 : ++this.#lastValue,
    );
    this.#copy = this.#copyOf(this.#point);
    this.#file = new CrashingByteFile(random);
  }

  async run(): Promise<void> {
    for (let life = 0; life < 5; life++) {
      if (!(await this.#open())) continue;
      this.#file.operationsLeft = this.#random.chance(0.7)
        ? this.#random.below(60)
        : Number.POSITIVE_INFINITY;
      this.#file.syncsAtOnce = this.#random.chance(0.5);
      for (let step = this.#random.below(60); step > 0 && !this.#file.dead; step--) await this.#step();
      if (!this.#file.dead && this.#random.chance(0.3)) await this.#rollBack();
      await this.#crash();
    }
    while (!(await this.#open()));
    await this.#rollBack();
    this.#losePower();
    expect(this.#copy.values).toEqual(this.#point);
    // If old contents were still there, they could undo what a guest has written since the roll-back.
    expect((await UndoLog.load(this.#file, { sizeBytes: this.#copy.sizeBytes })).savedBlocks).toBe(0);
  }

  /** Opens the log as the next daemon does. Returns whether that daemon lives, and goes on with the point. */
  async #open(): Promise<boolean> {
    if (this.#random.chance(0.3)) this.#file.operationsLeft = this.#random.below(3);
    const opened = await this.#driven(UndoLog.load(this.#file, { sizeBytes: this.#copy.sizeBytes }));
    if (opened === undefined) {
      await this.#crash();
      return false;
    }
    this.#file.operationsLeft = Number.POSITIVE_INFINITY;
    this.#log = opened;
    this.#over = this.#log.over(mortal(this.#copy, this.#file));
    if (this.#random.chance(0.3)) {
      this.#file.operationsLeft = this.#random.below(12);
      if (!(await this.#rollBack())) {
        await this.#crash();
        return false;
      }
      this.#file.operationsLeft = Number.POSITIVE_INFINITY;
    }
    return true;
  }

  async #step(): Promise<void> {
    const action = this.#random.below(20);
    if (action < 8) this.#arrive();
    else if (action < 9) this.#run(this.#over.save([{ start: 0, count: this.#random.below(3) }]));
    else if (action < 14) this.#copy.completeAny();
    else if (action < 15) this.#copy.failAny();
    else if (action < 18) this.#file.completeSync();
    else if (action < 19) this.#file.failSync(this.#random.pick(["EIO", "ENOSPC"]));
    else if (this.#random.chance(0.3)) await this.#finishPoint();
    if (this.#random.chance(0.5)) await settle();
  }

  #arrive(): void {
    const first = this.#random.below(this.#copy.values.length);
    const count = 1 + this.#random.below(Math.min(8, this.#copy.values.length - first));
    const [offset, length] = [first * UNIT_BYTES, count * UNIT_BYTES];
    const kind = this.#random.pick(["write", "write", "zeroes", "trim"]);
    const values = Array.from({ length: count }, () => ++this.#lastValue);
    this.#run(
      (async () => {
        if (kind === "trim") return this.#over.trim(offset, length);
        if (kind === "zeroes") return this.#over.writeZeroes(offset, length, { mayUnmap: true });
        return this.#over.write(offset, unitsAsBytes(values));
      })(),
    );
  }

  /** Waits for all writes, flushes the copy, and forgets the old contents: the next point is whole. */
  async #finishPoint(): Promise<void> {
    while (this.#running.size > 0 && !this.#file.dead) await this.#drive();
    if (this.#file.dead) return;
    await this.#driven((async () => this.#copy.flush())());
    if (this.#copy.pending.length > 0) return;
    this.#point = this.#copy.values;
    await this.#driven(this.#log.clear());
    // The journal has the new point already. So the next daemon knows that the old contents do not count.
    if (!this.#file.dead && this.#log.savedBlocks === 0) return;
    await this.#crash();
    this.#file = new CrashingByteFile(this.#random);
    while (!(await this.#open()));
  }

  /** Returns whether the copy was rolled back before the daemon died. */
  async #rollBack(): Promise<boolean> {
    while (this.#running.size > 0 && !this.#file.dead) await this.#drive();
    if (this.#file.dead) return false;
    const done = this.#log.rollBack(mortal(this.#copy, this.#file)).then(() => true);
    if (!(await this.#driven(done))) {
      this.interrupted++;
      return false;
    }
    this.rollBacks++;
    expect(this.#copy.values).toEqual(this.#point);
    expect(this.#copy.valuesAfterPowerLoss()).toEqual(this.#point);
    expect([this.#log.savedBlocks, this.#file.size()]).toEqual([0, 0]);
    return true;
  }

  async #crash(): Promise<void> {
    this.#file.dead = true;
    await settle();
    this.#running.clear();
    if (this.#random.chance(0.5)) this.#losePower();
    else {
      this.#copy = this.#copy.afterKill();
      this.#file = this.#file.afterKill();
    }
    await settle();
    if (this.#random.chance(0.2)) this.#grow();
  }

  #losePower(): void {
    this.#copy = this.#copyOf(this.#copy.valuesAfterPowerLoss());
    this.#file = this.#file.afterPowerLoss();
  }

  /** Makes the vbd longer while the daemon is off. A short last block becomes longer, too. */
  #grow(): void {
    const more = new Array<number>(1 + this.#random.below(4)).fill(0);
    this.#copy = this.#copyOf([...this.#copy.valuesAfterPowerLoss(), ...more]);
    this.#point = [...this.#point, ...more];
  }

  #copyOf(values: readonly number[]): ManualBlockStore {
    return new ManualBlockStore(this.#random, { values, atOnce: this.#random.pick([0, 0.5, 1]) });
  }

  #run(operation: Promise<unknown>): void {
    const running: Promise<unknown> = operation.catch(() => {}).then(() => this.#running.delete(running));
    this.#running.add(running);
  }

  async #drive(): Promise<void> {
    this.#copy.completeAny();
    this.#file.completeSync();
    await settle();
  }

  /** Lets disk operations end until `work` has ended. Returns its result; undefined if the daemon died or it failed. */
  async #driven<Result>(work: Promise<Result>): Promise<Result | undefined> {
    let ended = false;
    const result = work
      .catch((error: unknown) => {
        if (!this.#file.dead) throw error;
        return undefined;
      })
      .finally(() => {
        ended = true;
      });
    result.catch(() => {});
    for (let turn = 0; !ended && !this.#file.dead; turn++) {
      expect(turn, "turns until the work ends").toBeLessThan(10_000);
      await this.#drive();
    }
    return this.#file.dead ? undefined : await result;
  }
}

/** A copy that a killed daemon can no longer change. The daemon dies with its file. */
function mortal(copy: ManualBlockStore, file: CrashingByteFile): BlockStore {
  return new Proxy(copy, {
    get(target, name) {
      const value = Reflect.get(target, name, target);
      if (typeof value !== "function") return value;
      return (...parameters: unknown[]) => {
        if (file.dead) throw new Crash("dead");
        return value.apply(target, parameters);
      };
    },
  });
}
