/** Receives the VM's memory, and gives it to the hypervisor, which builds the VM from it. */

import type { DestinationEffect } from "../../../../protocol/destination.ts";
import type { DestinationMessage } from "../../../../protocol/messages.ts";
import type { IncomingMemory } from "../../../hypervisors/hypervisor.ts";
import { banksFor } from "../page-cache.ts";
import { rehearseHandover } from "../rehearsal.ts";
import type { DestinationRun } from "./destination-deps.ts";
import { IncomingStream } from "./incoming-stream.ts";
import type { KeptPages } from "./kept-pages.ts";

export class MemoryReception {
  readonly #run: DestinationRun;
  readonly #kept: KeptPages;
  readonly #send: (message: DestinationMessage) => void;
  /** The hypervisor's receiver for the VM's memory, which may still be starting; undefined after a discard. */
  #preparing: Promise<IncomingMemory> | undefined;
  #incoming: IncomingStream | undefined;
  /**
   * Set when the source's message `prepare` arrives. Resolves when the hypervisor has been given all memory of that
   * attempt.
   */
  #loading: (PromiseWithResolvers<{ loaded: Promise<void> }> & { attempt: number }) | undefined;

  constructor(run: DestinationRun, kept: KeptPages, send: (message: DestinationMessage) => void) {
    this.#run = run;
    this.#kept = kept;
    this.#send = send;
  }

  /** True while the VM's memory is arriving: from `begin` until the VM runs, or until `discard`. */
  get isBegun(): boolean {
    return this.#incoming !== undefined;
  }

  /** True if the hypervisor has lost the memory that it was given. */
  get isLost(): boolean {
    return this.#incoming?.memory.isLost?.() === true;
  }

  /** Starts the hypervisor's receiver, and posts `memory-ready` when it can take the memory. */
  begin(attempt: number, flushCopies: () => Promise<void>): void {
    const { domain, failBeforeHandover, machine, deps } = this.#run;
    void rehearseHandover(() => deps.rehearse());
    // Keep the page cache size (in banks) announced at the session's start, unless free memory has halved since.
    const banks = banksFor(domain.memoryBytes, 2 * deps.spareMemoryBytes());
    const preparing = deps.prepareMemory(domain);
    preparing.catch(() => undefined);
    this.#preparing = preparing;
    machine.later(async () => {
      // Flush the last blocks of pre-copy while the hypervisor starts.
      await flushCopies();
      const memory = await preparing;
      await deps.takeMemoryLock();
      await this.#kept.told;
      if (this.#preparing !== preparing) return undefined;
      const incoming = new IncomingStream(
        { attempt, memory, banks },
        {
          onTaken: (offset) => machine.post({ type: "memory-taken", attempt, offset }),
          onLost: (error) => {
            if (this.#incoming === incoming) failBeforeHandover(error);
          },
          kept: {
            completed: (message) => this.#kept.completed(message),
            reached: (page) => this.#kept.reached(page),
            lacking: (offset) => this.#send({ type: "lacking-pages", attempt, offset }),
          },
        },
      );
      this.#incoming = incoming;
      return { type: "memory-ready", attempt };
    });
  }

  /** Gives the hypervisor the memory that arrives on one channel. Resolves when the channel has ended. */
  async read(attempt: number, offset: number, frames: AsyncIterable<Uint8Array>): Promise<void> {
    const incoming = this.#incoming;
    if (incoming === undefined || incoming.attempt !== attempt || offset > incoming.taken) {
      throw new Error(`the source sent memory that was not expected (stream ${attempt}, offset ${offset})`);
    }
    await incoming.read(frames);
  }

  /** Ends the receiver and drops the memory that it has. */
  async discard(): Promise<void> {
    const { domain, deps } = this.#run;
    const preparing = this.#preparing;
    this.#preparing = undefined;
    // Wait for a hypervisor that is still starting, or its process would outlive the discard.
    await preparing?.catch(() => undefined);
    const incoming = this.#incoming;
    this.#incoming = undefined;
    incoming?.end();
    await incoming?.memory.discard();
    await deps.discardMemory(domain);
  }

  /** Call this when the source's message `prepare` arrives, before `load`. */
  expectLoad(attempt: number): void {
    this.#loading = { attempt, ...Promise.withResolvers<{ loaded: Promise<void> }>() };
  }

  /** Posts `loaded` when the hypervisor has built the VM from `memoryBytes` of memory. */
  load({ attempt, memoryBytes }: Extract<DestinationEffect, { type: "load" }>): void {
    const incoming = this.#incoming;
    if (incoming === undefined) throw new Error("the source has not started to send the VM's memory");
    const loaded = incoming.memory.loaded(memoryBytes);
    void incoming.upTo(memoryBytes).then(() => {
      if (this.#loading?.attempt === attempt) this.#loading.resolve({ loaded });
    });
    this.#run.machine.later(
      async () => {
        await loaded;
        incoming.report();
        return { type: "loaded", attempt };
      },
      // Ignore the failure of an earlier `prepare` whose link was lost: the source has resumed the guest, and its
      // memory stream goes on.
      () => this.#incoming === incoming && this.given(attempt) !== undefined,
    );
  }

  /**
   * Resolves when the hypervisor has been given all memory of this attempt. The `loaded` in its result resolves when
   * the hypervisor has built the VM from it. Undefined if the attempt is over.
   */
  given(attempt: number): Promise<{ loaded: Promise<void> }> | undefined {
    const isLoading = this.#run.machine.state.phase === "loading" && this.#loading?.attempt === attempt;
    return isLoading ? this.#loading?.promise : undefined;
  }

  /** Call this when the VM runs: its memory stream is no longer needed, and the memory kept here is outdated. */
  finish(): void {
    const incoming = this.#incoming;
    // Freeing the cache must not delay the answer to the source.
    setImmediate(() => incoming?.end());
    this.#incoming = undefined;
    this.#kept.close();
    void this.#run.deps.keptMemory.arrived();
  }
}
