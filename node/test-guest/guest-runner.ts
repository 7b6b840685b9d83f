/**
 * Runs a guest's steps and serves its requests.
 *
 * The handover relies on `stop`: when it has resolved, no step runs, no request is issued, and no block client exists that
 * could issue one, until `run` is called. A request without an answer stays `issued` in the guest's ring, and the guest's
 * next host issues it again.
 */

import { toError } from "../../protocol/errors.ts";
import type { CapWish } from "../hypervisors/hypervisor.ts";
import type { GuestMachine, GuestRequest } from "./guest-machine.ts";
import { BLOCKED } from "./layout.ts";

/**
 * The guest's connection to one disk. While the link is down, operations wait; they reject only with the server's own
 * error.
 */
export interface BlockClient {
  read(offset: number, length: number): Promise<Uint8Array>;
  write(offset: number, data: Uint8Array): Promise<void>;
  flush(): Promise<void>;
  trim(offset: number, length: number): Promise<void>;
  writeZeroes(offset: number, length: number): Promise<void>;
  /** Drops the requests in flight and closes the connection at once. Idempotent. */
  close(): Promise<void>;
}

export type GuestRunnerOptions = {
  machine: GuestMachine;
  /** Connects the disk with this number. Must not fail if the link is down: the client waits for it. */
  connect: (vbd: number) => BlockClient;
  /** Called when the guest or its server has failed: the guest no longer runs. */
  onCrash: (error: Error) => void;
  /** Called after each step. */
  onStep: () => void;
};

/**
 * A guest that has done more operations than its rate allows sleeps at least this long. Afterwards it does several
 * operations at once.
 */
const SLEEP_MS_MIN = 10;
/** `stop` waits at most this long for writes in flight, and then closes their connection. */
const DRAIN_MS_MAX = 1000;
/** EIO, for errors without a number. */
const ERROR_NUMBER_DEFAULT = 5;

export class GuestRunner {
  readonly #options: GuestRunnerOptions;
  #clients: BlockClient[] = [];
  #running = false;
  /** The number of the current run. Answers to an earlier run are dropped. */
  #run = 0;
  #steppedAt = 0;
  #timer: NodeJS.Timeout | undefined;
  #immediate: NodeJS.Immediate | undefined;
  #changesInFlight = 0;
  #drained: (() => void) | undefined;
  #cap: CapWish | undefined;
  /** With a cap, the next step waits until this time. */
  #restsUntil = 0;
  #steppedMs = 0;

  constructor(options: GuestRunnerOptions) {
    this.#options = options;
  }

  get running(): boolean {
    return this.#running;
  }

  /** How long all the guest's steps have taken. */
  get steppedMs(): number {
    return this.#steppedMs;
  }

  /** Slows the guest by pauses between its steps. Undefined lets it run at full speed again. */
  cap(wish: CapWish | undefined): void {
    if (wish === undefined && this.#cap === undefined) return;
    this.#cap = wish;
    this.#restsUntil = 0;
    this.wake();
  }

  run(): void {
    if (this.#running) return;
    const { machine, connect } = this.#options;
    this.#running = true;
    this.#run++;
    this.#changesInFlight = 0;
    this.#clients = Array.from({ length: machine.vbdCount }, (_, vbd) => connect(vbd));
    machine.requeueIssued();
    // Restart the guest's clock: the time while it was stopped does not count.
    this.#steppedAt = performance.now();
    this.#stepSoon();
  }

  /** Stops the guest. Waits for requests that change a disk, drops reads, and closes the connections. */
  async stop(): Promise<void> {
    const wasRunning = this.#running;
    this.#running = false;
    clearTimeout(this.#timer);
    clearImmediate(this.#immediate);
    this.#timer = this.#immediate = undefined;
    if (wasRunning && this.#changesInFlight > 0) await this.#drain();
    this.#run++;
    const clients = this.#clients;
    this.#clients = [];
    // Do not wait until the connections are closed: they send no more requests, and waiting would add to the downtime.
    for (const client of clients) client.close().catch(() => {});
  }

  /** Runs a step now, because the guest has something new to handle. */
  wake(): void {
    if (this.#running) this.#stepSoon();
  }

  // Waits for writes in flight, but not for ever. A write that is cut off by the close may still land later, together
  // with its repetition; that is harmless, because both carry the same bytes.
  async #drain(): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>();
    const timer = setTimeout(resolve, DRAIN_MS_MAX);
    this.#drained = resolve;
    await promise;
    this.#drained = undefined;
    clearTimeout(timer);
  }

  #stepSoon(): void {
    if (this.#immediate) return;
    clearTimeout(this.#timer);
    this.#timer = undefined;
    this.#immediate = setImmediate(() => {
      this.#immediate = undefined;
      this.#step();
    });
  }

  #step(): void {
    const { machine, onCrash, onStep } = this.#options;
    const now = performance.now();
    if (now < this.#restsUntil) {
      this.#stepAfter(Math.ceil(this.#restsUntil - now));
      return;
    }
    const elapsedMicros = (now - this.#steppedAt) * 1000;
    this.#steppedAt = now;
    let waitMicros: number;
    try {
      waitMicros = machine.step(elapsedMicros);
      for (const request of machine.takeQueued()) this.#issue(request);
    } catch (error) {
      this.#running = false;
      onCrash(toError(error));
      return;
    }
    const tookMs = performance.now() - now;
    this.#steppedMs += tookMs;
    if (this.#cap !== undefined)
      this.#restsUntil = now + Math.min(this.#cap.gapMsMax, tookMs / this.#cap.cores);
    onStep();
    if (!this.#running) return;
    if (waitMicros === 0) this.#stepSoon();
    else if (waitMicros < BLOCKED && !this.#immediate) {
      // Round up: if the timer fired a little too early, the guest would have nothing to do yet.
      this.#stepAfter(Math.max(Math.ceil(waitMicros / 1000), SLEEP_MS_MIN));
    }
  }

  #stepAfter(waitMs: number): void {
    this.#timer = setTimeout(() => {
      this.#timer = undefined;
      this.#step();
    }, waitMs);
  }

  #issue(request: GuestRequest): void {
    const client = this.#clients[request.vbd];
    if (!client) throw new Error(`the test guest's disk ${request.vbd} is not connected`);
    const run = this.#run;
    if (request.operation === "read") {
      // Do not read into guest memory: the answer may come when the guest already runs on another host.
      client.read(request.offset, request.length).then(
        (data) => this.#answer(run, request, { data }),
        (error: unknown) => this.#answer(run, request, { errorNumber: errorNumberOf(error) }),
      );
      return;
    }
    this.#changesInFlight++;
    change(client, request).then(
      () => this.#answer(run, request, {}),
      (error: unknown) => this.#answer(run, request, { errorNumber: errorNumberOf(error) }),
    );
  }

  #answer(run: number, request: GuestRequest, answer: { data?: Uint8Array; errorNumber?: number }): void {
    if (run !== this.#run) return;
    const changed = request.operation !== "read";
    if (changed) this.#changesInFlight--;
    // During `stop`, accept only answers to requests that changed a disk, so that they are not repeated.
    if (this.#running || changed) this.#options.machine.answer(request, answer);
    // A guest that sleeps to keep to its rate sees the answer when it wakes. One step per answer would double its CPU
    // use.
    if (this.#running && (!this.#timer || this.#options.machine.blocked)) this.#stepSoon();
    if (this.#changesInFlight === 0) this.#drained?.();
  }
}

function change(client: BlockClient, request: GuestRequest): Promise<void> {
  switch (request.operation) {
    case "write":
      return client.write(request.offset, request.data);
    case "trim":
      return client.trim(request.offset, request.length);
    case "zero":
      return client.writeZeroes(request.offset, request.length);
    default:
      return client.flush();
  }
}

/** The server's error number, or EIO if it sent none. */
function errorNumberOf(error: unknown): number {
  const detail = error instanceof Error && "detail" in error ? error.detail : undefined;
  const errno = typeof detail === "object" && detail !== null && "errno" in detail ? detail.errno : undefined;
  return typeof errno === "number" && errno > 0 ? errno : ERROR_NUMBER_DEFAULT;
}
