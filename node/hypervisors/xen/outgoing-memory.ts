/**
 * The live memory stream of a `xen` VM that leaves this host.
 *
 *   passes ──freeze──▶ further passes, guest suspended, tail ──▶ xl ended, frozen
 *     ▲                                       │                        │
 *     └───────── thaw: another stream ────────┴────────────────────────┘
 *
 * With our save helper, xl makes passes until steered-passes.ts has the guest suspended. At the end of the stream xl is
 * killed: see xl-handshake.ts.
 *
 * Where that helper cannot run, xl suspends the guest after five passes, however much is left. We can delay this only by
 * not reading its stream. So the first pass is read until shortly before its end, and the guest runs on until `freeze`
 * reads the rest. If the fifth pass shows that too much would be left, xl is ended, and another one begins the stream
 * again.
 */

import { setTimeout as pause } from "node:timers/promises";
import { badState, HypervisorError } from "../errors.ts";
import type { OutgoingMemory, PauseLimit } from "../hypervisor.ts";
import { type MemoryPass, MemoryPasses } from "../memory-passes.ts";
import { frameHead, PageFrames } from "../stream-frames.ts";
import { LIVE_PASSES, SteeredPasses } from "./steered-passes.ts";
import { XenExtents } from "./stream-extents.ts";
import type { XlMigrate } from "./xl-migrate.ts";
import { XlStreamReader } from "./xl-stream.ts";

export type OutgoingDeps = {
  memoryBytes: number;
  /** Begins an `xl migrate` of the running VM. It may use our save helper only if `maySteer`. */
  begin(maySteer: boolean): Promise<XlMigrate>;
  /** Called if our save helper has failed before the first pass. An xl without it follows. */
  helperFailed?(lastWords: string): void;
  /** Lets the suspended guest run again. */
  resume(): Promise<void>;
  /**
   * Waits until the suspended guest has no I/O in flight. Returns when it was suspended (`performance.now()`), if
   * known. Called only after a complete stream, which libxc writes only once the guest is suspended.
   */
  settled(): Promise<number | undefined>;
  /** Present while the guest's vCPUs are capped. Lifts the cap for as long as `work` takes. */
  uncapping?(): ((work: () => Promise<unknown>) => Promise<unknown>) | undefined;
  /** Logs the stream's size and the time from `freeze` to its end. */
  whole(figures: { passes: number; bytes: number; sinceFreezeMs: number }): void;
  /** Returns the last lines of xl's log, ignoring everything before the offset `from`. */
  lastWords(from: number): Promise<string>;
};

const PAGE_BYTES = 4096;
/**
 * Before the freeze, this many pages at the end of the first pass are not read, so that xl cannot finish the pass and
 * suspend the guest. The number must be at least what fits into two records of libxc and into the pipes, because xl
 * writes that much ahead.
 */
const HELD_PAGES = 3 * 1024;

/** If xl writes nothing for this long during a freeze, it probably waits for the guest to suspend itself. */
const SILENCE_MS = 50;

export class XenOutgoingMemory implements OutgoingMemory {
  /** The guest's drivers have to connect anew at the destination. */
  readonly switchMs = 300;
  readonly stream: AsyncIterable<Uint8Array>;
  readonly extents = new XenExtents();
  readonly #deps: OutgoingDeps;
  readonly #passes = new MemoryPasses();
  #migrate: XlMigrate;
  #state: "passes" | "freezing" | "frozen" | "cancelled" = "passes";
  #limit: PauseLimit | undefined;
  #maySteer = true;
  /** Steers the xl whose stream is being read. */
  #steering: SteeredPasses | undefined;
  /** Rejects the pending `freeze`. */
  #rejectFreeze: (error: Error) => void = () => {};
  /** The last pass number reported during the freeze, for the current xl process. */
  #reportedPass = 0;
  #givenBytes = 0;
  #freezingSinceMs = 0;
  /**
   * When the guest was suspended. That is later than `#freezingSinceMs`, because `freeze` may first need further
   * passes over the memory.
   */
  #suspendedSinceMs = 0;
  /** Resolves when the stream may be read to its end, which suspends the guest. */
  #released = Promise.withResolvers<void>();
  /** Resolves with the stream's length when it is complete and its xl has ended. A new stream gets a new promise. */
  #whole = Promise.withResolvers<number>();
  /** Resolves when another stream has begun, as it does after a thaw, or when none will follow. */
  #further = Promise.withResolvers<void>();
  /**
   * Resolves when `#beginAgain` has ended. No other xl may start before that. Xen has only one dirty page log per
   * guest, and an exiting xl turns it off, so the new xl would miss changes.
   */
  #replaced: Promise<unknown> = Promise.resolve();

  private constructor(deps: OutgoingDeps, migrate: XlMigrate) {
    this.#deps = deps;
    this.#migrate = migrate;
    this.stream = this.#read();
    this.#whole.promise.catch(() => {});
  }

  static async begin(deps: OutgoingDeps): Promise<XenOutgoingMemory> {
    return new XenOutgoingMemory(deps, await deps.begin(true));
  }

  /** True after `cancel`. While it is false, the migration handles a shutdown of the VM, and other code must not. */
  get isOver(): boolean {
    return this.#isCancelled();
  }

  /** True from the freeze on, until the VM was thawed or the migration is over. */
  get isFrozen(): boolean {
    return this.#state === "freezing" || this.#state === "frozen";
  }

  /** True until the stream that `freeze` waits for is complete. */
  get isFreezing(): boolean {
    return this.#state === "freezing";
  }

  onPass(listener: (pass: MemoryPass) => void): void {
    this.#passes.listen(listener);
  }

  keepTo(limit: PauseLimit): void {
    this.#limit = limit;
  }

  /** Call this when Xen has suspended the guest, with the time by `performance.now()`. */
  suspended(atMs: number): void {
    if (this.#state === "freezing")
      this.#limit?.stopped(performance.now() - Math.max(this.#freezingSinceMs, atMs));
  }

  async freeze(): Promise<void> {
    if (this.#state === "frozen") return;
    if (this.#state !== "passes") throw badState("freeze", this.#state);
    this.#state = "freezing";
    this.#freezingSinceMs = performance.now();
    this.#released.resolve();
    const whole = this.#whole;
    await new Promise((resolve, reject) => {
      this.#rejectFreeze = reject;
      whole.promise.then(resolve, reject);
    });
    const suspendedAtMs = await this.#deps.settled();
    if (this.#state !== "freezing" || this.#whole !== whole) throw gone("the VM was resumed at the source");
    this.#suspendedSinceMs = Math.max(this.#freezingSinceMs, suspendedAtMs ?? 0);
    this.#state = "frozen";
  }

  stoppedForMs(): number {
    return performance.now() - this.#suspendedSinceMs;
  }

  async ended(): Promise<number> {
    return this.#whole.promise;
  }

  async thaw(): Promise<void> {
    if (this.#state !== "frozen" && this.#state !== "freezing") throw badState("thaw", this.#state);
    if (this.#steering?.keepsGuestRunning) {
      // The guest has not stopped, so its passes go on in the same stream.
      this.#state = "passes";
      return this.#rejectFreeze(gone("the VM was resumed at the source"));
    }
    const isUnderWay = this.#state === "freezing";
    const unwanted = this.#whole;
    this.#whole = Promise.withResolvers();
    this.#whole.promise.catch(() => {});
    this.#state = "passes";
    unwanted.reject(gone("the VM was resumed at the source"));
    await this.#replaced;
    if (isUnderWay) await this.#migrate.abandon();
    await this.#deps.resume();
    this.#released = Promise.withResolvers();
    this.#passes.forget();
    this.#migrate = await this.#deps.begin(this.#maySteer);
    const further = this.#further;
    this.#further = Promise.withResolvers();
    further.resolve();
  }

  async cancel(): Promise<void> {
    if (this.#state === "cancelled") return;
    const isFrozen = this.#state === "frozen";
    this.#state = "cancelled";
    this.#whole.reject(gone("the migration was cancelled"));
    this.#released.resolve();
    this.#further.resolve();
    await this.#replaced;
    await this.#migrate.abandon();
    // xl may have reached the end of its stream and been killed there, which left the guest suspended. Resume it.
    if (!isFrozen) await this.#deps.resume();
  }

  async *#read(): AsyncGenerator<Uint8Array> {
    for (let isFirst = true; !this.#isCancelled(); isFirst = false) {
      const further = this.#further;
      if (!isFirst) yield this.#give(frameHead("again"));
      yield* this.#readOne(this.#migrate, this.#whole);
      await further.promise;
    }
  }

  async *#readOne(migrate: XlMigrate, end: PromiseWithResolvers<number>): AsyncGenerator<Uint8Array> {
    const reader = new XlStreamReader();
    const frames = new PageFrames();
    const steering = new SteeredPasses({
      limit: () => this.#limit,
      isFreezing: () => this.isFreezing,
      report: (pass) => this.#passes.ended(pass),
    });
    this.#steering = steering;
    const maySuspend = (): boolean =>
      steering.hasBegun ? !steering.keepsGuestRunning : reader.progress.pass > 1;
    let isTooLong = false;
    this.#reportedPass = 1;
    try {
      // A suspended guest waits less for short pieces, because the hosts work on them side by side.
      const written = migrate.pieces(() => !maySuspend());
      for await (const data of this.#uncappedInSilence(written, maySuspend)) {
        const needed = reader.push(data);
        const bytes = needed.length === 1 ? needed[0]! : Buffer.concat(needed);
        const frame = frames.take(bytes, reader.begunPageBytes);
        if (frame !== undefined) yield this.#give(frame);
        // A thaw may have come while the frame waited. The passes of this xl say nothing about the next one's.
        if (reader.isWhole || !this.#isWanted(end)) break;
        const dirtyPages = reader.takeCount();
        if (dirtyPages !== undefined) migrate.order(await steering.orderAfter(dirtyPages));
        if (steering.hasBegun) continue;
        await this.#hold(reader);
        isTooLong = this.#state === "freezing" && this.#reportPasses(reader);
        if (isTooLong) break;
      }
    } catch (error) {
      // Ignore other errors: they occur when a stream was given up and ends early. The code below handles a stream
      // that is not complete.
      if (error instanceof HypervisorError) end.reject(error);
    }
    const hasHelperFailed =
      migrate.hasOurHelper && !steering.hasBegun && reader.progress.pass === 0 && this.#isWanted(end);
    if (isTooLong || hasHelperFailed) {
      const replacing = isTooLong ? this.#beginAgain(migrate, end) : this.#beginUnsteered(migrate, end);
      this.#replaced = replacing.catch(() => undefined);
      return replacing;
    }
    if (reader.isWhole) await migrate.kill();
    // The VM was thawed meanwhile, and another stream follows.
    if (this.#whole !== end) return;
    if (reader.isWhole) {
      const whole = this.#give(frameHead("whole"));
      const sinceFreezeMs =
        this.#state === "freezing" ? Math.round(performance.now() - this.#freezingSinceMs) : 0;
      const passes = steering.hasBegun ? steering.number : reader.progress.pass;
      this.#deps.whole({ passes, bytes: this.#givenBytes, sinceFreezeMs });
      end.resolve(this.#givenBytes);
      this.#passes.ended({ number: passes, remainingBytes: 0, converged: true });
      yield whole;
    } else if (!this.#isCancelled()) {
      await migrate.abandon();
      const error = gone(`\`xl migrate\` ended: ${await this.#deps.lastWords(migrate.logFrom)}`);
      end.reject(error);
      throw error;
    }
  }

  /**
   * Reports the passes that xl makes during a freeze. Each is expected to shrink as much as the one before it. Returns
   * true if xl is about to suspend the guest with more memory than fits into the pause.
   */
  #reportPasses({ passBytes, progress: { pass } }: XlStreamReader): boolean {
    const limit = this.#limit;
    if (limit === undefined || pass > LIVE_PASSES || pass < 2) return false;
    const after = (number: number, passes: number): number => {
      const [before = 0, bytes = 0] = passBytes.slice(number - 2, number);
      return bytes * Math.min(1, bytes / Math.max(1, before)) ** passes;
    };
    if (pass - 1 > this.#reportedPass) {
      const number = pass - 1;
      this.#reportedPass = number;
      // Report convergence if Xen's remaining passes will not shrink the unsent memory enough.
      const converged = after(number, LIVE_PASSES + 1 - number) > limit.restBytesMax();
      this.#passes.ended({ number, remainingBytes: after(number, 1), converged });
    }
    if (pass < LIVE_PASSES || after(pass, 1) <= limit.restBytesMax()) return false;
    // The pass is not over yet, so estimate its size from the passes before it.
    const remainingBytes = Math.max(after(pass, 1), after(pass - 1, 2));
    this.#passes.ended({ number: pass, remainingBytes, converged: true, isLast: true });
    // The listeners may have accepted a longer pause.
    return after(pass, 1) > limit.restBytesMax();
  }

  async #beginUnsteered(migrate: XlMigrate, end: PromiseWithResolvers<number>): Promise<void> {
    this.#maySteer = false;
    this.#deps.helperFailed?.(await this.#deps.lastWords(migrate.logFrom));
    await this.#beginAgain(migrate, end);
  }

  /** Replaces an xl that has failed, or would suspend the guest too early. A freeze goes on. */
  async #beginAgain(migrate: XlMigrate, end: PromiseWithResolvers<number>): Promise<void> {
    await migrate.abandon();
    if (this.#isWanted(end)) await this.#deps.resume();
    if (!this.#isWanted(end)) return;
    // xl may have suspended the guest just before it was ended.
    this.#limit?.resumed();
    const next = await this.#deps.begin(this.#maySteer);
    // The VM was thawed meanwhile, or the migration was cancelled.
    if (!this.#isWanted(end)) return next.abandon();
    this.#migrate = next;
    const further = this.#further;
    this.#further = Promise.withResolvers();
    further.resolve();
  }

  /**
   * Passes xl's stream on. A guest has to suspend itself, which would take seconds under a cap. So the cap is lifted
   * whenever xl falls silent while it may be suspending the guest.
   */
  async *#uncappedInSilence<T>(written: AsyncIterable<T>, maySuspend: () => boolean): AsyncGenerator<T> {
    const pieces = written[Symbol.asyncIterator]();
    try {
      for (;;) {
        const coming = pieces.next();
        const uncapped = maySuspend() ? this.#deps.uncapping?.() : undefined;
        if (uncapped !== undefined && (await Promise.race([coming, pause(SILENCE_MS)])) === undefined)
          // Ignore the error: the guest just stays capped. A failure of xl itself is handled below.
          void uncapped(() => coming).catch(() => undefined);
        const next = await coming;
        if (next.done === true) return;
        yield next.value;
      }
    } finally {
      await pieces.return?.();
    }
  }

  async #hold({ progress }: XlStreamReader): Promise<void> {
    const pages = this.#deps.memoryBytes / PAGE_BYTES;
    if (progress.pass === 1 && progress.nextPage < pages - HELD_PAGES) return;
    if (progress.pass === 0 || this.#passes.last !== undefined) return;
    const remainingBytes = Math.max(0, pages - progress.nextPage) * PAGE_BYTES;
    this.#passes.ended({ number: progress.pass, remainingBytes, converged: true, isHeld: true });
    await this.#released.promise;
  }

  #give(bytes: Uint8Array): Uint8Array {
    this.#givenBytes += bytes.length;
    return bytes;
  }

  /** False if the stream with this end was given up, by a thaw or a cancel. */
  #isWanted(end: PromiseWithResolvers<number>): boolean {
    return this.#whole === end && !this.#isCancelled();
  }

  #isCancelled(): boolean {
    return this.#state === "cancelled";
  }
}

function gone(reason: string): HypervisorError {
  return new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
}
