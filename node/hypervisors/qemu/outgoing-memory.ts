/**
 * The live memory stream of a `qemu` VM that leaves this host.
 *
 *   passes ──freeze──▶ QEMU: device (stopped, flushed) ── tail ──▶ QEMU: completed ──▶ ended
 *     ▲                          └───────────────thaw────────────────────┘
 *
 * QEMU itself decides when to stop the guest: when the memory that is left to send is below a limit. Until `freeze`
 * this limit is one byte, so QEMU stops only a guest that writes nothing at all. If no freeze follows soon, such a
 * guest runs on, and QEMU begins a new migration at the next freeze.
 *
 * The tail is the last memory of the stopped guest. It is sent at once, while the guest's disks are being fenced: to
 * hold it back until then (`pause-before-switchover`) would cost the frozen guest a round trip.
 *
 * QEMU cannot continue a stream after a thaw. It begins a new one: see stream-frames.ts.
 */

import { setTimeout as pause } from "node:timers/promises";
import { badState, HypervisorError } from "../errors.ts";
import type { OutgoingMemory, PauseLimit, StreamOptions } from "../hypervisor.ts";
import { type MemoryPass, MemoryPasses } from "../memory-passes.ts";
import type { RunState } from "../qmp/commands.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import { frameHead } from "../stream-frames.ts";
import { announce } from "./announcement.ts";
import { OperatorPause } from "./operator-pause.ts";
import { gone, type OutgoingStream } from "./outgoing-stream.ts";
import { type MigrationStatus, QemuMigration } from "./qemu-migration.ts";
import { stateOf } from "./run-state.ts";
import { stopLimit } from "./stop-limit.ts";
import { QemuExtents } from "./stream-extents.ts";
import { ComparingRate, cacheBytesOf } from "./xbzrle.ts";

/** Goal for the downtime: sending the last memory of the stopped guest may take this long at the measured rate. */
const TAIL_GOAL_MS = 20;
/**
 * If no more memory than this is left, a further pass is not worthwhile, because it is sent in well under a
 * millisecond.
 */
const TAIL_BYTES_MIN = 256 << 10;
/** Caps the limit, which keeps doubling during a freeze, at a value that QEMU accepts. */
const TAIL_BYTES_MAX = 2 ** 40;
const PACED_BYTES_MIN = 2 << 20;
/** After this many passes over the memory, the guest is ready for the freeze however much is left to send. */
const ROUNDS_MAX = 30;
/**
 * A pass over the memory should leave much less to send than the pass before it. If it leaves more than this share,
 * further passes do not help.
 */
const SHRINK_RATIO = 0.9;
/**
 * During a freeze, QEMU stops the guest once little enough memory is left. As long as that does not happen, the limit
 * doubles at this interval.
 */
const LOOSEN_EVERY_MS = 200;
/**
 * QEMU may stop an idle guest on its own. The guest then stays stopped for this long, in case a freeze follows. If
 * none does, the guest runs on; at a later freeze, all memory must be sent again, to a new QEMU at the destination.
 */
const UNASKED_STOP_MS = 100;
/** QEMU's buffer, its socket and the frames that wait for the reader hold less than this. */
const BUFFERED_BYTES_MAX = 2 << 20;
const HALT_MS_MAX = 1_000;
const FRAME_HEAD_BYTES = frameHead("data").length;
/** Interval for checking states for which QEMU sends no events. */
const POLL_MS = 2;

export type OutgoingOptions = StreamOptions & {
  /** False if the operator has paused the VM. */
  isRunning: boolean;
  /** Opens the socket to which QEMU writes one memory stream. */
  openStream(): Promise<OutgoingStream>;
  /** Overrides `UNASKED_STOP_MS`: how long a guest that QEMU stopped on its own waits for a freeze. */
  unaskedStopMs?: number;
};

export class QemuOutgoingMemory implements OutgoingMemory {
  readonly stream: AsyncIterable<Uint8Array>;
  readonly extents = new QemuExtents();
  readonly #client: QmpClient;
  readonly #options: OutgoingOptions;
  readonly #pause: OperatorPause;
  readonly #passes = new MemoryPasses();
  readonly #cacheBytes: number;
  #comparing = new ComparingRate();
  #migration: QemuMigration | undefined;
  #isAsking = false;
  #isPaced = false;
  /** During a freeze, QEMU may stop the guest when at most this much memory is left. */
  #tailBytes = TAIL_BYTES_MIN;
  /** How fast QEMU sent memory while nothing limited it, in Mbit/s. The changes of a page count as the whole page. */
  #mbps = 0;
  #givenBytes = 0;
  /** Bytes of QEMU's current migration given to `stream`, not counting our frame headers. */
  #readBytes = 0;
  #limit: PauseLimit | undefined;
  #state: "passes" | "freezing" | "frozen" | "cancelled" = "passes";
  #ended = Promise.withResolvers<number>();
  /**
   * Resolves when QEMU has begun another memory stream, as it does after a thaw, or when no other stream will follow.
   */
  #further = Promise.withResolvers<void>();
  #unasked: NodeJS.Timeout | undefined;
  /** Resolves when a guest that QEMU stopped on its own runs again. */
  #undoing: Promise<void> | undefined;
  /** QEMU's current pass over the memory; the first one covers all of it. */
  #pass = 0;
  #stoppedAtMs = 0;
  /** Follows the events STOP and RESUME, because QEMU 9 still reports `active` while it sends the last memory. */
  #hasStopped = false;
  /** Set when the guest has ended, so that there is nothing left to move. */
  #guestEnd: HypervisorError | undefined;
  readonly #stopListening: () => void;

  private constructor(client: QmpClient, options: OutgoingOptions) {
    this.#client = client;
    this.#options = options;
    this.#cacheBytes = cacheBytesOf(client.version, options.cacheBytesMax);
    this.#pause = new OperatorPause(client, { isPaused: !options.isRunning });
    this.stream = this.#read();
    this.#ended.promise.catch(() => {});
    this.#stopListening = client.onEvent((told) => {
      const { event, data } = told;
      const endsPause = event === "RESUME" && this.#pause.isPaused;
      this.#pause.observe(told);
      // The guest changes its memory again, so a stream that QEMU has completed meanwhile is out of date.
      if (endsPause && this.isStopped() && this.#undoing === undefined) this.#undoUnasked();
      if (event === "STOP") this.#stoppedAtMs = performance.now();
      if (event === "STOP" || event === "RESUME") this.#hasStopped = event === "STOP";
      if (event === "STOP" && this.#isFreezing()) this.#limit?.stopped(0);
      if (event === "SHUTDOWN" && data.guest === true) this.#guestEnded("the guest powered off");
      if (event === "GUEST_PANICKED") this.#guestEnded("the guest's kernel panicked");
    });
  }

  static async begin(client: QmpClient, options: OutgoingOptions): Promise<QemuOutgoingMemory> {
    const { isRunning } = options;
    const outgoing = new QemuOutgoingMemory(client, options);
    await endEarlier(client);
    await client.execute("migrate-set-capabilities", {
      capabilities: [
        { capability: "events", state: true },
        { capability: "xbzrle", state: outgoing.sendsChanges },
        // A paused guest writes no memory, so QEMU could complete its migration at any time, and would never migrate it
        // again. With this capability QEMU waits for the freeze.
        { capability: "pause-before-switchover", state: !isRunning },
      ],
    });
    if (outgoing.sendsChanges)
      await client.execute("migrate-set-parameters", { "xbzrle-cache-size": outgoing.#cacheBytes });
    await outgoing.#beginMigration();
    return outgoing;
  }

  get sendsChanges(): boolean {
    return this.#cacheBytes > 0;
  }

  onPass(listener: (pass: MemoryPass) => void): void {
    this.#passes.listen(listener);
  }

  keepTo(limit: PauseLimit): void {
    this.#limit = limit;
  }

  async freeze(): Promise<void> {
    if (this.#state === "frozen") return;
    if (this.#state !== "passes") throw badState("freeze", this.#state);
    this.#state = "freezing";
    clearTimeout(this.#unasked);
    if (this.#undoing !== undefined) await this.#beginAfter(this.#undoing);
    const migration = this.#running();
    if (this.#hasStopped && !this.isPaused()) this.#limit?.stopped(this.stoppedForMs());
    this.#tailBytes = TAIL_BYTES_MIN;
    // Tell QEMU at which remaining size it may stop the guest. Before the first pass has ended, that size is unknown.
    if (this.#passes.last !== undefined && !isStill(migration.status))
      await this.#steer(this.#passes.last.remainingBytes);
    const loosening = setInterval(() => void this.#loosen().catch(() => {}), LOOSEN_EVERY_MS);
    const status = await this.#stopped(migration).finally(() => clearInterval(loosening));
    if (this.#guestEnd !== undefined) throw this.#guestEnd;
    if (!isStill(status) || !this.#isFreezing())
      throw gone(`QEMU's migration became "${status}" before the guest was paused`);
    this.#state = "frozen";
  }

  /** Resolves when QEMU has stopped the guest, or the migration is over. */
  async #stopped(migration: QemuMigration): Promise<MigrationStatus> {
    const status = await migration.until("pre-switchover", "device");
    if (status !== "pre-switchover") return status;
    await this.#client.execute("migrate-continue", { state: "pre-switchover" });
    return migration.until("device");
  }

  isStopped(): boolean {
    return this.#state === "passes" && this.#migration !== undefined && isStill(this.#migration.status);
  }

  isPaused(): boolean {
    return this.#pause.isPaused;
  }

  stoppedForMs(): number {
    return this.#pause.isPaused ? 0 : performance.now() - this.#stoppedAtMs;
  }

  ended(): Promise<number> {
    return this.#ended.promise;
  }

  async thaw(): Promise<void> {
    if (this.#state !== "frozen" && this.#state !== "freezing") throw badState("thaw", this.#state);
    // QEMU was told to stop the guest and may do so at any moment. This order cannot be withdrawn, so treat the guest
    // as frozen already: let it run on, and begin a new migration.
    if (this.#state === "freezing") this.#state = "frozen";
    await this.#undoing?.catch(() => undefined);
    this.#undoing = undefined;
    await this.#goOn();
    if (!this.#isCancelled()) this.#state = "passes";
    await this.#beginNext();
  }

  async cancel({ mayRun } = { mayRun: false }): Promise<void> {
    if (this.#state === "cancelled") return;
    const isFrozen = this.#state === "frozen";
    this.#state = "cancelled";
    this.#stopListening();
    clearTimeout(this.#unasked);
    await this.#undoing?.catch(() => undefined);
    const migration = this.#migration;
    try {
      const wasOver = migration?.isOver ?? true;
      const status = await migration?.cancel();
      // Wait until QEMU has left the migration's run state: a later status query must see the VM's own state.
      await left(this.#client);
      if (this.#guestEnd !== undefined) await halted(this.#client);
      const staysFrozen = isFrozen && !mayRun;
      // QEMU resumes a guest when its migration is cancelled, even if the guest was stopped for it. Stop it again.
      if (staysFrozen && !wasOver) await this.#client.execute("stop");
      // QEMU does not resume a guest whose migration was complete, also if it had stopped the guest on its own.
      const wasStopped = isFrozen || status === "completed";
      if (!staysFrozen && wasStopped && !(await this.#pause.isPausedForSure())) await goOn(this.#client);
      // Leave no cache to another program's migration or save.
      if (!staysFrozen && this.sendsChanges)
        await this.#client.execute("migrate-set-capabilities", {
          capabilities: [{ capability: "xbzrle", state: false }],
        });
    } catch {
      // QEMU has ended; the VM's state says so.
    }
    this.#ended.reject(gone("the migration was cancelled"));
    this.#further.resolve();
    await migration?.pieces.then(
      (pieces) => pieces.destroy(),
      () => undefined,
    );
  }

  async #beginMigration(): Promise<void> {
    this.#isPaced = false;
    this.#pass = 0;
    this.#readBytes = 0;
    this.#comparing = new ComparingRate();
    await this.#allowTail(1);
    this.#migration = await QemuMigration.begin(this.#client, {
      stream: await this.#options.openStream(),
      listener: {
        onPass: (pass) => {
          this.#limitTail();
          void this.#ask(pass);
        },
        onStatus: (status) => this.#changed(status),
      },
    });
  }

  /** Lets the guest run again after QEMU has given up its stream. */
  async #goOn(): Promise<void> {
    clearTimeout(this.#unasked);
    await this.#migration?.cancel();
    if (!(await this.#pause.isPausedForSure())) await goOn(this.#client);
    this.#ended.reject(gone("the VM was resumed at the source"));
    this.#ended = Promise.withResolvers();
    this.#ended.promise.catch(() => {});
  }

  /**
   * QEMU paused the guest on its own, and `freeze` was called while we were resuming it. Waits for the resume, then
   * begins a new migration.
   */
  async #beginAfter(undoing: Promise<void>): Promise<void> {
    await undoing;
    this.#undoing = undefined;
    if (this.#isFreezing()) await this.#beginNext();
  }

  /** Begins a new migration after `#goOn`; QEMU sends all memory again. */
  async #beginNext(): Promise<void> {
    // Keep the last pass's result until now. It was still valid: it shows that the guest writes almost nothing.
    this.#passes.forget();
    const further = this.#further;
    this.#further = Promise.withResolvers();
    // Do not begin if the guest has ended: QEMU would migrate the machine even without a running guest.
    if (!this.#isCancelled() && this.#guestEnd === undefined) await this.#beginMigration();
    further.resolve();
  }

  async *#read(): AsyncGenerator<Uint8Array> {
    for (let isFirst = true; !this.#isCancelled(); isFirst = false) {
      const migration = this.#running();
      const further = this.#further;
      const ended = this.#ended;
      if (!isFirst) yield this.#give(frameHead("again"));
      yield* this.#readOne(migration);
      const status = await migration.until();
      if (status === "completed") {
        const whole = this.#give(frameHead("whole"));
        ended.resolve(this.#givenBytes);
        yield whole;
      } else if (status !== "cancelled" && !this.#isCancelled()) {
        const error = gone(`QEMU reports the migration as ${status}: ${await this.#whyFailed()}`);
        ended.reject(error);
        throw error;
      }
      await further.promise;
      if (this.#guestEnd !== undefined) throw this.#guestEnd;
    }
  }

  async *#readOne(migration: QemuMigration): AsyncGenerator<Uint8Array> {
    try {
      const pieces = await migration.pieces;
      for await (const frame of pieces.frames()) {
        this.#readBytes += frame.length - FRAME_HEAD_BYTES;
        yield this.#give(frame);
      }
    } catch {
      // Ignore the error: the migration's status tells how the stream ended.
    }
  }

  #give(bytes: Uint8Array): Uint8Array {
    this.#givenBytes += bytes.length;
    return bytes;
  }

  /**
   * Asks QEMU how much memory is left after a pass, and tells the listeners. Sends only one query at a time, because
   * passes over little memory follow each other quickly. Also asks while a freeze waits for the last pass: the
   * listeners flush the disks after each pass, so that less is left to flush when the guest is frozen.
   */
  async #ask(pass: number): Promise<void> {
    this.#pass = pass;
    const arePasses = (): boolean => this.#state === "passes" || this.#state === "freezing";
    if (this.#isAsking || !arePasses() || pass < 2) return;
    this.#isAsking = true;
    try {
      const info = await this.#client.execute("query-migrate");
      const { ram } = info;
      if (ram === undefined || !arePasses()) return;
      const compared = this.#comparing.measure(info);
      if (!this.#isPaced) this.#mbps = Math.max(ram.mbps ?? 0, (compared ?? 0) / bytesPerSecond(1));
      const judged = judge(ram.remaining, { pass, mbps: this.#mbps, before: this.#passes.last });
      const bufferedBytes = Math.min(BUFFERED_BYTES_MAX, Math.max(0, ram.transferred - this.#readBytes));
      const comparedPerSecond = compared && Math.max(compared, bytesPerSecond(this.#mbps));
      this.#passEnded({ ...judged, bufferedBytes, ...(comparedPerSecond && { comparedPerSecond }) });
    } catch {
      // Ignore the error: the migration's status tells what happened to the migration.
    } finally {
      this.#isAsking = false;
    }
  }

  #passEnded(pass: MemoryPass): void {
    this.#passes.ended(pass);
    // If QEMU does not answer, the migration's status tells why.
    if (this.#state === "freezing") void this.#steer(pass.remainingBytes).catch(() => undefined);
    else if (pass.converged !== this.#isPaced) void this.#pace(pass).catch(() => undefined);
  }

  /**
   * Slows the passes once little memory is left. Otherwise QEMU would make pass after pass as fast as the stream
   * takes them. The data in flight would never decrease, and the last memory of a frozen guest would have to wait
   * behind it.
   */
  async #pace({ converged, remainingBytes }: MemoryPass): Promise<void> {
    this.#isPaced = converged;
    await this.#client.execute("migrate-set-parameters", {
      "max-bandwidth": converged ? pacedBandwidth(remainingBytes) : 0,
    });
  }

  /**
   * During a freeze, raises the threshold of remaining memory at which QEMU pauses the guest. Aims a little above what
   * the last pass left, capped by the downtime goal.
   */
  async #steer(remainingBytes: number): Promise<void> {
    this.#isPaced = true;
    const wanted = Math.min(1.5 * remainingBytes, goalBytes(this.#mbps));
    this.#tailBytes = Math.max(this.#tailBytes, wanted);
    await this.#allowTail(this.#allowedTailBytes(), { bandwidth: pacedBandwidth(remainingBytes) });
  }

  /**
   * Returns how much memory may remain at the pause. Never exceeds the downtime limit; a slowed guest uses all of it.
   */
  #allowedTailBytes(): number {
    const bytesMax = Math.min(TAIL_BYTES_MAX, this.#limit?.restBytesMax() ?? Number.POSITIVE_INFINITY);
    return Math.max(1, this.#limit?.isUrgent() ? bytesMax : Math.min(this.#tailBytes, bytesMax));
  }

  async #loosen(): Promise<void> {
    // Do not raise the limit during the first pass: most of the memory is not sent yet, and QEMU would stop the guest
    // to send it.
    if (this.#pass < 2) return;
    this.#tailBytes *= 2;
    const bytes = this.#allowedTailBytes();
    const remainingBytes = Math.max(bytes, this.#passes.last?.remainingBytes ?? 0);
    await this.#allowTail(bytes, { bandwidth: pacedBandwidth(remainingBytes) });
  }

  #changed(status: MigrationStatus): void {
    if (!(isStill(status) || status === "pre-switchover") || this.#state !== "passes") return;
    // QEMU 10 reports twice that it has stopped the guest. Keep only one timer.
    clearTimeout(this.#unasked);
    const { unaskedStopMs = UNASKED_STOP_MS } = this.#options;
    const waitMs = Math.min(unaskedStopMs, this.#limit?.unaskedMsMax ?? unaskedStopMs);
    this.#unasked = setTimeout(() => this.#undoUnasked(), waitMs);
    this.#lastPassEnded();
  }

  #lastPassEnded(): void {
    this.#passEnded({ number: (this.#passes.last?.number ?? 1) + 1, remainingBytes: 0, converged: true });
  }

  /**
   * QEMU 9 and older report no status until they have written the tail, which never happens while the link is down.
   * Allow the guest's whole limit for that: a tail on a slow link is worth waiting for.
   */
  #limitTail(): void {
    if (this.#limit === undefined || !this.#writesUnaskedTail()) return;
    clearTimeout(this.#unasked);
    this.#unasked = setTimeout(() => {
      if (!this.#writesUnaskedTail()) return;
      this.#undoUnasked();
      this.#lastPassEnded();
    }, this.#limit.unaskedMsMax);
  }

  #writesUnaskedTail(): boolean {
    const isActive = this.#migration?.status === "active" && this.#undoing === undefined;
    return this.#state === "passes" && isActive && this.#pause.isStoppedByMigration;
  }

  /**
   * Cancels the migration of a guest that has ended. QEMU would go on, and the destination would receive a machine that is
   * off.
   */
  #guestEnded(reason: string): void {
    if (this.#state !== "passes" && this.#state !== "freezing") return;
    this.#guestEnd = new HypervisorError({ code: "HYPERVISOR_PROCESS_FAILED", reason });
    clearTimeout(this.#unasked);
    this.#ended.reject(this.#guestEnd);
    this.#further.resolve();
    void this.#migration?.cancel().catch(() => undefined);
  }

  #undoUnasked(): void {
    if (this.#state !== "passes" || this.#pause.isPaused) return;
    this.#undoing = this.#goOn().catch((error: unknown) => {
      throw this.#guestEnd ?? error;
    });
    this.#undoing.then(
      () => {
        // QEMU's buffered bytes were dropped with its stream. Report that now: no further pass ends before the freeze.
        const { last } = this.#passes;
        if (this.#state === "passes" && last !== undefined) this.#passes.ended({ ...last, bufferedBytes: 0 });
      },
      (error: unknown) => this.#ended.reject(error),
    );
  }

  /**
   * Lets QEMU stop the guest as soon as no more than `bytes` of memory are left to send. Takes effect within 100 ms,
   * when QEMU checks next.
   */
  async #allowTail(bytes: number, { bandwidth = 0 } = {}): Promise<void> {
    await this.#client.execute("migrate-set-parameters", {
      "max-bandwidth": bandwidth,
      ...stopLimit(this.#client.version, { bytes, bandwidth, measured: bytesPerSecond(this.#mbps) }),
    });
  }

  async #whyFailed(): Promise<string> {
    const info = await this.#client.execute("query-migrate").catch(() => undefined);
    return info?.["error-desc"] ?? "QEMU gives no reason";
  }

  #running(): QemuMigration {
    if (this.#migration === undefined)
      throw new Error("the memory stream was used before QEMU's migration had started");
    return this.#migration;
  }

  // These are methods, because TypeScript would not expect that `#state` changes during an `await`.

  #isCancelled(): boolean {
    return this.#state === "cancelled";
  }

  #isFreezing(): boolean {
    return this.#state === "freezing";
  }
}

/**
 * Returns a bandwidth limit at which one pass over the remaining memory takes about 100 ms, with some margin. Shorter
 * passes are not possible, because QEMU applies the limit in steps of 100 ms.
 */
function pacedBandwidth(remainingBytes: number): number {
  return 10 * Math.max(PACED_BYTES_MIN, 2 * remainingBytes);
}

function goalBytes(mbps: number): number {
  return Math.max(TAIL_BYTES_MIN, (bytesPerSecond(mbps) / 1000) * TAIL_GOAL_MS);
}

function bytesPerSecond(mbps: number): number {
  return (mbps * 1e6) / 8;
}

function judge(
  remaining: number,
  { pass, mbps, before }: { pass: number; mbps: number; before: MemoryPass | undefined },
): MemoryPass {
  const goal = goalBytes(mbps);
  const isStuck = pass > 3 && before !== undefined && remaining > before.remainingBytes * SHRINK_RATIO;
  // Once little memory was left, the passes were slowed to one in a tenth of a second. The guest writes more in that
  // time than during a fast pass, so more memory may be left now.
  const factor = before?.converged === true ? 4 : 1;
  const converged = remaining <= factor * goal || isStuck || pass >= ROUNDS_MAX;
  return { number: pass - 1, remainingBytes: remaining, converged };
}

/** Cancels a migration that an earlier process of the daemon began: nothing reads its stream any more. */
export async function endEarlier(client: QmpClient): Promise<void> {
  for (;;) {
    const { status } = await client.execute("query-migrate");
    const isOver =
      status === undefined || ["none", "completed", "cancelled", "failed"].includes(status as string);
    if (isOver) return;
    if (status !== "cancelling" && status !== "setup") await client.execute("migrate_cancel");
    await pause(POLL_MS);
  }
}

/**
 * Resumes a guest after its migration. QEMU has already resumed it if the migration was cancelled, but not if it was
 * completed. The guest may have powered off since. Also announces the guest to the network, because the destination's QEMU
 * may have done that when it had all memory.
 */
export async function goOn(client: QmpClient): Promise<void> {
  const { state } = stateOf(await left(client));
  if (state === "suspended") await client.execute("cont");
  await announce(client);
}

/** The guest's run state after a migration. QEMU changes it a moment after it reports the end. */
async function left(client: QmpClient): Promise<RunState> {
  for (;;) {
    const state = await client.execute("query-status");
    if (state.status !== "finish-migrate") return state;
    await pause(POLL_MS);
  }
}

/**
 * Waits for QEMU to stop the machine, which happens shortly after it reports the guest's end. Waits at most
 * `HALT_MS_MAX`, because QEMU can be configured to keep a guest running after a panic.
 */
async function halted(client: QmpClient): Promise<void> {
  const deadline = performance.now() + HALT_MS_MAX;
  while ((await client.execute("query-status")).status === "running" && performance.now() < deadline)
    await pause(POLL_MS);
}

/** True if the guest was stopped for its migration and its disks are flushed. */
function isStill(status: MigrationStatus): boolean {
  return status === "device" || status === "completed";
}
