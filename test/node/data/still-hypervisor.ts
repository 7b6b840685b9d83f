/**
 * A hypervisor whose guests need no process and never touch their disks, so a test knows every byte. It takes the place of
 * the kind `wasm`. A guest's memory is one page.
 */

import { PassThrough } from "node:stream";
import { HypervisorError } from "../../../node/hypervisors/errors.ts";
import type {
  DomainSpec,
  DomainState,
  DomainStatus,
  Hypervisor,
  IncomingMemory,
  OutgoingMemory,
} from "../../../node/hypervisors/hypervisor.ts";
import { changedGuestSettings } from "../../../node/test-guest/wasm-hypervisor.ts";

const PAGE = Buffer.alloc(4096, "memory");

export class StillHypervisor implements Hypervisor {
  readonly kind = "wasm";
  readonly movesPaused = true;
  receivesEarly = false;
  readonly tellsEnds = true;
  readonly compatibility = undefined;
  readonly adoption = undefined;
  readonly liveImport = undefined;
  readonly manager = undefined;
  readonly volumes = undefined;
  readonly files = undefined;
  readonly cpuCap = undefined;
  readonly #paused = new Set<string>();
  readonly measureMemory = undefined;
  readonly selfCheck = undefined;
  readonly release = undefined;
  readonly freeMemoryBytes = undefined;
  readonly rename = undefined;
  readonly changeSettings = changedGuestSettings;
  readonly newSettings = (config: string): string => config;
  readonly takesQcow2 = (): boolean => false;
  /** The host's guests, by their VM's id. Like real ones, they outlive a data process. */
  readonly guests = new Map<string, DomainState>();

  check(): void {}

  async makeReady(): Promise<void> {}

  async resizeVbds(): Promise<void> {}

  async inspect(): Promise<Record<string, unknown>> {
    return {};
  }

  async status(id: string): Promise<DomainStatus> {
    return { state: this.guests.get(id) ?? "shutoff" };
  }

  async start({ id }: DomainSpec): Promise<void> {
    this.#launch(id, "running");
  }

  async suspend(id: string): Promise<void> {
    this.#change(id, "suspended");
    this.#paused.add(id);
  }

  async isPaused(id: string): Promise<boolean> {
    return this.#paused.has(id);
  }

  async resume(id: string): Promise<void> {
    this.#paused.delete(id);
    this.#change(id, "running");
  }

  async shutdown(id: string): Promise<void> {
    this.guests.delete(id);
  }

  async destroy(id: string): Promise<void> {
    this.guests.delete(id);
  }

  async migrateOut(id: string): Promise<OutgoingMemory> {
    const before = this.#stateOf(id);
    const stream = new PassThrough();
    stream.write(PAGE);
    return {
      stream,
      onPass: (listener) => listener({ number: 1, remainingBytes: 0, converged: true, bufferedBytes: 0 }),
      isPaused: () => this.#paused.has(id),
      freeze: async () => this.#change(id, "suspended"),
      ended: async () => PAGE.length,
      thaw: async () => this.#change(id, before),
      cancel: async () => void stream.end(),
    };
  }

  async migrateIn({ id }: DomainSpec): Promise<IncomingMemory> {
    this.#launch(id, "incoming");
    const whole = Promise.withResolvers<void>();
    let takenBytes = 0;
    return {
      write: async (data) => {
        takenBytes += data.length;
        if (takenBytes === PAGE.length) whole.resolve();
      },
      loaded: () => whole.promise,
      discard: () => this.destroy(id),
      isLost: () => !this.guests.has(id),
    };
  }

  #launch(id: string, state: DomainState): void {
    if (this.guests.has(id)) throw new HypervisorError({ code: "HYPERVISOR_DOMAIN_EXISTS", domain: id });
    this.guests.set(id, state);
  }

  #change(id: string, state: DomainState): void {
    this.#stateOf(id);
    this.guests.set(id, state);
  }

  #stateOf(id: string): DomainState {
    const state = this.guests.get(id);
    if (state === undefined) throw new HypervisorError({ code: "HYPERVISOR_NO_SUCH_DOMAIN", domain: id });
    return state;
  }
}
