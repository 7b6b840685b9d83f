/**
 * Simulates the hypervisor of a host. It has at most one domain, which survives the death of the daemon but not a
 * loss of power. The domain's memory has a few pages, each a number. A live stream transfers pages and, at a freeze,
 * the processor's state. The resumed domain must have exactly the frozen state.
 */
import type { Process } from "./process.ts";

export type Memory = { pages: number[]; steps: number };

/**
 * One record of the memory stream: a page, or the state of the processor. The processor's state is the last record,
 * and completes the domain's state.
 */
export type MemoryRecord = { page: number; value: number } | { processor: number };

export type Domain = {
  /**
   * `freezing`: the guest issues no new reads and writes, and the hypervisor waits for those that are not answered
   * yet.
   */
  state: "running" | "freezing" | "suspended" | "incoming";
  memory: Memory;
  outgoing: OutgoingMemory | undefined;
  incoming: { taken: number; isWhole: boolean } | undefined;
};

export class SimHypervisor {
  domain: Domain | undefined;
  endedMemory: Memory | undefined;
  readonly #hooks: { quiet: () => boolean; resumed: () => void };

  /** `quiet` returns whether all of the guest's reads and writes were answered. */
  constructor(hooks: { quiet: () => boolean; resumed: () => void }) {
    this.#hooks = hooks;
  }

  start(memory: Memory): void {
    this.domain = { state: "running", memory, outgoing: undefined, incoming: undefined };
    this.#hooks.resumed();
  }

  /** Changes a page of memory, as the guest does while it runs. */
  touch(page: number, value: number): void {
    const { memory, outgoing } = this.domain!;
    memory.steps += 1;
    memory.pages[page] = value;
    outgoing?.dirtied(page);
  }

  /** Call this after each answer to a read or write of the guest, because a freeze has to wait for all answers. */
  ioAnswered(): void {
    const { domain } = this;
    if (domain?.state !== "freezing" || !this.#hooks.quiet()) return;
    domain.state = "suspended";
    domain.outgoing?.domainFrozen();
  }

  freeze(): void {
    const domain = this.domain!;
    if (domain.state === "running") domain.state = "freezing";
    this.ioAnswered();
  }

  /** Resumes a domain that is frozen or being frozen, or lets a received domain run for the first time. */
  resume(): void {
    const { domain } = this;
    if (domain === undefined) return;
    domain.incoming = undefined;
    if (domain.state === "running") return;
    domain.state = "running";
    this.#hooks.resumed();
  }

  migrateOut(process: Process, hooks: OutgoingHooks, options: OutgoingOptions): OutgoingMemory {
    const domain = this.domain!;
    const outgoing = new OutgoingMemory(process, domain, hooks, options);
    domain.outgoing = outgoing;
    return outgoing;
  }

  migrateIn(pageCount: number): void {
    this.domain = {
      state: "incoming",
      memory: { pages: new Array(pageCount).fill(-1), steps: -1 },
      outgoing: undefined,
      incoming: { taken: 0, isWhole: false },
    };
  }

  take(record: MemoryRecord): void {
    const { memory, incoming } = this.domain!;
    incoming!.taken += 1;
    incoming!.isWhole = "processor" in record;
    if ("processor" in record) memory.steps = record.processor;
    else memory.pages[record.page] = record.value;
  }

  /** Ends a domain that is being received. Does nothing if the domain runs already. */
  discardIncoming(): void {
    if (this.domain?.incoming !== undefined) this.domain = undefined;
  }

  /** A person ends the guest. Its memory may have left already, and the checks need that. */
  end(): void {
    const { memory, outgoing } = this.domain!;
    outgoing?.cancel();
    this.destroy();
    this.endedMemory = memory;
  }

  destroy(): void {
    this.domain = undefined;
    this.endedMemory = undefined;
  }
}

const ROUNDS_MAX = 12;

export type OutgoingHooks = {
  produced: () => void;
  round: (converged: boolean) => void;
  frozen: () => void;
  /** Called when the stream is complete. `length` is the number of its records. */
  ended: (length: number) => void;
};

export type OutgoingOptions = { windowRecords: number; recordMs: number; convergedPages: number };

/**
 * The memory stream of a domain that is being migrated away. Keeps the records that the other host's hypervisor has
 * not read yet.
 */
export class OutgoingMemory {
  readonly #process: Process;
  readonly #domain: Domain;
  readonly #hooks: OutgoingHooks;
  readonly #options: OutgoingOptions;
  readonly #records: MemoryRecord[] = [];
  /** The position of the first record that is still kept. Earlier ones were dropped. */
  #base = 0;
  #pass: Set<number>;
  #dirty = new Set<number>();
  #rounds = 0;
  #isEnding = false;
  #isCancelled = false;

  constructor(process: Process, domain: Domain, hooks: OutgoingHooks, options: OutgoingOptions) {
    this.#process = process;
    this.#domain = domain;
    this.#hooks = hooks;
    this.#options = options;
    this.#pass = new Set(domain.memory.pages.keys());
    this.#pump();
  }

  get length(): number {
    return this.#base + this.#records.length;
  }

  /**
   * Returns the record at a position of the stream; undefined if it was not produced yet. Throws if it was dropped,
   * although it had to be kept.
   */
  record(offset: number): MemoryRecord | undefined {
    if (offset < this.#base) throw new Error(`memory record ${offset} was forgotten up to ${this.#base}`);
    return this.#records[offset - this.#base];
  }

  forget(offset: number): void {
    if (offset > this.length) throw new Error(`a memory stream of ${this.length} was taken up to ${offset}`);
    this.#records.splice(0, Math.max(0, offset - this.#base));
    this.#base = Math.max(this.#base, offset);
  }

  dirtied(page: number): void {
    this.#dirty.add(page);
  }

  domainFrozen(): void {
    if (this.#isCancelled) return;
    this.#hooks.frozen();
    this.#isEnding = true;
  }

  thaw(): void {
    this.#isEnding = false;
  }

  cancel(): void {
    this.#isCancelled = true;
    if (this.#domain.outgoing === this) this.#domain.outgoing = undefined;
  }

  #pump(): void {
    this.#process.after(this.#process.prng.between(1, this.#options.recordMs), () => {
      if (this.#isCancelled) return;
      if (this.#records.length < this.#options.windowRecords) this.#produce();
      this.#pump();
    });
  }

  #produce(): void {
    const { memory } = this.#domain;
    if (this.#isEnding) {
      for (const page of new Set([...this.#pass, ...this.#dirty])) {
        this.#records.push({ page, value: memory.pages[page]! });
      }
      this.#pass.clear();
      this.#dirty.clear();
      this.#records.push({ processor: memory.steps });
      this.#isEnding = false;
      this.#hooks.produced();
      this.#hooks.ended(this.length);
      return;
    }
    if (this.#domain.state === "suspended") return;
    for (const page of this.#pass) {
      this.#pass.delete(page);
      this.#records.push({ page, value: memory.pages[page]! });
      this.#hooks.produced();
      return;
    }
    this.#pass = this.#dirty;
    this.#dirty = new Set();
    this.#rounds += 1;
    // After `ROUNDS_MAX` passes, report that the domain can be frozen, however much memory is left to send. Real
    // hypervisors do the same, and send the rest during the freeze.
    this.#hooks.round(this.#pass.size <= this.#options.convergedPages || this.#rounds >= ROUNDS_MAX);
  }
}
