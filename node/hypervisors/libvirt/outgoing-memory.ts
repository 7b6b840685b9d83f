/**
 * The live memory stream of a libvirt VM that leaves this host. It wraps the stream of `qemu` VMs, and keeps libvirt
 * from running the VM here once another host may have it.
 */

import type { OutgoingMemory, PauseLimit } from "../hypervisor.ts";
import type { QemuOutgoingMemory } from "../qemu/outgoing-memory.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import type { FrozenGuests } from "./frozen-guests.ts";
import { elementsAt, parseXml } from "./xml.ts";

export type LeavingDeps = {
  uuid: string;
  client: QmpClient;
  /** Notes durably that the VM may now be on another host, so that libvirt does not start it here. */
  leaves(): Promise<void>;
  /** Called when the VM remains on this host. */
  stays(): Promise<void>;
  frozen: Pick<FrozenGuests, "watch" | "release">;
};

/** True if the kernel kills this VM's QEMU when it takes more memory than a limit. Such a QEMU gets no cache of pages. */
export function hasMemoryLimit(xml: string): boolean {
  return elementsAt(parseXml(xml), "memtune", "hard_limit").length > 0;
}

/** Notices when QEMU itself resumes the guest, as it does when a migration that had stopped the guest is given up. */
class ResumeWatch {
  wasResumedByQemu = false;
  readonly stop: () => void;

  constructor(client: QmpClient) {
    let hasStopped = false;
    this.stop = client.onEvent(({ event, data: { status } }) => {
      if (event === "STOP") hasStopped = true;
      if (event !== "MIGRATION" || !["completed", "cancelled", "failed"].includes(String(status))) return;
      if (hasStopped) this.wasResumedByQemu = status !== "completed";
      hasStopped = false;
    });
  }
}

export class LibvirtOutgoingMemory implements OutgoingMemory {
  /** The switch takes longer with libvirt: its VMs have many devices, and it must end its restore before it resumes. */
  readonly switchMs = 400;
  readonly #memory: QemuOutgoingMemory;
  readonly #deps: LeavingDeps;
  #isFrozen = false;
  /** The disk write (`leaves`) with which `freeze` begins. `thaw` and `cancel` wait for it. */
  #recording: Promise<void> | undefined;
  readonly #resumes: ResumeWatch;

  private constructor(memory: QemuOutgoingMemory, deps: LeavingDeps, resumes: ResumeWatch) {
    this.#memory = memory;
    this.#deps = deps;
    this.#resumes = resumes;
  }

  static async begin(
    beginStream: () => Promise<QemuOutgoingMemory>,
    deps: LeavingDeps,
  ): Promise<LibvirtOutgoingMemory> {
    // Listen first: QEMU may stop a small, idle guest before libvirt has passed on the answer to `migrate`.
    const resumes = new ResumeWatch(deps.client);
    try {
      return new LibvirtOutgoingMemory(await beginStream(), deps, resumes);
    } catch (error) {
      resumes.stop();
      throw error;
    }
  }

  get stream(): AsyncIterable<Uint8Array> {
    return this.#memory.stream;
  }

  get extents(): QemuOutgoingMemory["extents"] {
    return this.#memory.extents;
  }

  get sendsChanges(): boolean {
    return this.#memory.sendsChanges;
  }

  onPass(listener: Parameters<OutgoingMemory["onPass"]>[0]): void {
    this.#memory.onPass(listener);
  }

  keepTo(limit: PauseLimit): void {
    this.#memory.keepTo(limit);
  }

  async freeze(): Promise<void> {
    // `migrateOut` has called `leaves` already, but a late `cancel` of an earlier stream may have undone that.
    this.#recording = this.#deps.leaves();
    await this.#recording;
    await this.#memory.freeze();
    this.#isFrozen = true;
    void this.#deps.frozen.watch(this.#deps.uuid, { isJustStopped: true });
  }

  isStopped(): boolean {
    return this.#memory.isStopped();
  }

  isPaused(): boolean {
    return this.#memory.isPaused();
  }

  stoppedForMs(): number {
    return this.#memory.stoppedForMs();
  }

  ended(): Promise<number> {
    return this.#memory.ended();
  }

  async thaw(): Promise<void> {
    await this.#recording?.catch(() => undefined);
    this.#isFrozen = false;
    this.#deps.frozen.release(this.#deps.uuid);
    await this.#memory.thaw();
  }

  async cancel(options = { mayRun: false }): Promise<void> {
    await this.#recording?.catch(() => undefined);
    // The VM stays here, except if its guest must remain frozen. That means that the other host has taken over.
    const stays = !this.#isFrozen || options.mayRun;
    // Stop watching first: QEMU may resume the guest briefly on a cancel, and the watch would then end the guest.
    this.#deps.frozen.release(this.#deps.uuid);
    try {
      await this.#memory.cancel(options);
      // Ignore the error: QEMU has ended, and the VM's state says so.
      if (stays && this.#resumes.wasResumedByQemu) await this.#lockDisks().catch(() => undefined);
    } finally {
      this.#resumes.stop();
      if (stays) await this.#deps.stays();
    }
  }

  /** libvirt releases its locks on the disks whenever the guest stops, and takes them again only in its own resume. */
  async #lockDisks(): Promise<void> {
    const { client } = this.#deps;
    this.#resumes.wasResumedByQemu = false;
    if ((await client.execute("query-status")).status !== "running") return;
    await client.execute("stop");
    await client.execute("cont");
  }
}
