/**
 * The live memory stream of a domain of libvirt that leaves this host. QEMU's part is the same as for `qemu` domains. What is
 * added: libvirt must not let the domain run here once another host may have it.
 */

import type { QmpClient } from "../../qmp/qmp-client.ts";
import type { OutgoingMemory } from "../hypervisor.ts";
import type { QemuOutgoingMemory } from "../qemu/outgoing-memory.ts";

export type LeavingParts = {
  client: QmpClient;
  /** Makes durable that the domain may be on another host. */
  leaves(): Promise<void>;
  /** Called when the domain stays here. */
  stays(): Promise<void>;
  /** Ends the frozen guest at once. */
  end(): Promise<void>;
};

export class LibvirtOutgoingMemory implements OutgoingMemory {
  readonly #memory: QemuOutgoingMemory;
  readonly #parts: LeavingParts;
  #isFrozen = false;
  readonly #stopListening: () => void;

  constructor(memory: QemuOutgoingMemory, parts: LeavingParts) {
    this.#memory = memory;
    this.#parts = parts;
    this.#stopListening = parts.client.onEvent(({ event }) => {
      // Somebody has typed `virsh resume`, for which libvirt has no hook. The other host may run the domain already.
      if (event === "RESUME" && this.#isFrozen) void parts.end();
    });
  }

  get stream(): AsyncIterable<Uint8Array> {
    return this.#memory.stream;
  }

  get extents(): QemuOutgoingMemory["extents"] {
    return this.#memory.extents;
  }

  onPass(listener: Parameters<OutgoingMemory["onPass"]>[0]): void {
    this.#memory.onPass(listener);
  }

  async freeze(): Promise<void> {
    // This is done since the stream began, unless an earlier stream ended only after that.
    await this.#parts.leaves();
    await this.#memory.freeze();
    this.#isFrozen = true;
  }

  isStopped(): boolean {
    return this.#memory.isStopped();
  }

  stoppedForMs(): number {
    return this.#memory.stoppedForMs();
  }

  ended(): Promise<number> {
    return this.#memory.ended();
  }

  async thaw(): Promise<void> {
    this.#isFrozen = false;
    await this.#memory.thaw();
  }

  async cancel(options = { mayRun: false }): Promise<void> {
    // A frozen guest that may not run on is about to end: the domain is on the other host.
    const stays = !this.#isFrozen || options.mayRun;
    // QEMU itself may resume the guest for a moment when its migration is cancelled.
    this.#stopListening();
    await this.#memory.cancel(options);
    if (stays) await this.#parts.stays();
  }
}
