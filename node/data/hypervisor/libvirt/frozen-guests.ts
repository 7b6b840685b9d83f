/**
 * Watches guests that must not run, because another host may run their domain: one that has been received and waits for the
 * handover, and those that an earlier process of this daemon has left frozen. libvirt has no hook for `virsh resume`, so such
 * a guest is ended as soon as its QEMU says that it runs.
 */

import type { QmpConnections } from "../../qmp/qmp-connections.ts";
import type { Elsewhere } from "./elsewhere.ts";
import type { Virsh } from "./virsh.ts";

export type FrozenParts = {
  virsh: Pick<Virsh, "run">;
  qmp: Pick<QmpConnections, "acquire">;
  elsewhere: Pick<Elsewhere, "mayBeElsewhere" | "all">;
  log?: { warn(message: string, fields?: Record<string, unknown>): void };
};

export class FrozenGuests {
  readonly #parts: FrozenParts;
  /** Aborted when the domain's watch ends, by the domains' UUIDs. */
  readonly #watches = new Map<string, AbortController>();

  constructor(parts: FrozenParts) {
    this.#parts = parts;
  }

  /** Watches the guests that were frozen when this process started. Never rejects. */
  async watchLeft(): Promise<void> {
    const { virsh, elsewhere } = this.#parts;
    const away = elsewhere.all();
    if (away.length === 0) return;
    const paused = await virsh.run("list", "--state-paused", "--uuid").catch(() => "");
    const unwatched = away.filter((uuid) => paused.includes(uuid) && !this.#watches.has(uuid));
    await Promise.all(unwatched.map((uuid) => this.watch(uuid)));
  }

  /** `lost` is called if the guest ends, or is ended here, before `release`. Never rejects. */
  async watch(uuid: string, lost = (): void => undefined): Promise<void> {
    const { virsh, qmp, elsewhere, log } = this.#parts;
    this.release(uuid);
    const watch = new AbortController();
    this.#watches.set(uuid, watch);
    const end = (): void => {
      if (!watch.signal.aborted) lost();
      watch.abort();
    };
    const lease = await qmp.acquire(uuid).catch(end);
    if (lease === undefined || watch.signal.aborted) return lease?.release();
    lease.client.onLoss(end);
    const stopListening = lease.client.onEvent(({ event }) => {
      if (event !== "RESUME" || !elsewhere.mayBeElsewhere(uuid)) return;
      log?.warn("somebody has resumed a guest that another host may run: it is ended", { uuid });
      // Ignore the error: the guest has ended already.
      virsh.run("destroy", uuid).catch(() => undefined);
      end();
    });
    watch.signal.addEventListener("abort", () => {
      stopListening();
      lease.release();
    });
  }

  /** The guest may run, or Sojourn ends it. */
  release(uuid: string): void {
    this.#watches.get(uuid)?.abort();
    this.#watches.delete(uuid);
  }
}
