/**
 * Watches paused guests that must not run, because another host may run the same VM. These are frozen guests at a
 * migration's source, and received guests before the handover. libvirt has no hook that could block `virsh resume`, so
 * such a guest is killed as soon as its QEMU reports that it runs.
 */

import type { QmpConnections } from "../qmp/qmp-connections.ts";
import { isAbsent } from "./connections.ts";
import type { Elsewhere } from "./elsewhere.ts";
import type { Libvirt } from "./libvirt.ts";

export type FrozenDeps = {
  libvirt: Libvirt;
  qmp: Pick<QmpConnections, "acquire">;
  elsewhere: Pick<Elsewhere, "mayBeElsewhere" | "all">;
  log?: { warn(message: string, fields?: Record<string, unknown>): void };
};

export type WatchOptions = {
  /** Called if the guest ends, or libvirt cannot reach it. Without it, the watch waits for libvirt to return. */
  lost?(): void;
  /** True if the caller has just seen the guest stop. Skips the state query: QEMU is busy sending the last memory. */
  isJustStopped?: boolean;
};

/** `mayHaveMissed`: the guest may have been resumed while nothing listened. */
type Watch = { signal: AbortSignal; end(): void; retries: boolean; mayHaveMissed: boolean };

const RETRY_MS = 1_000;

export class FrozenGuests {
  readonly #deps: FrozenDeps;
  /** For each watched guest, by its UUID: a controller that is aborted when the watch ends. */
  readonly #watches = new Map<string, AbortController>();
  /** The VMs that another host might run when this process started. `watch` and `release` remove a VM. */
  #left = new Set<string>();

  constructor(deps: FrozenDeps) {
    this.#deps = deps;
  }

  /** Watches the guests that were frozen when this process started. Waits for libvirt if it is down. Never rejects. */
  watchLeft(): Promise<void> {
    this.#left = new Set(this.#deps.elsewhere.all());
    return this.#watchPaused();
  }

  async #watchPaused(): Promise<void> {
    if (this.#left.size === 0) return;
    const paused = await this.#deps.libvirt.domains({ onlyPaused: true }).catch(() => undefined);
    if (paused === undefined) return void setTimeout(() => this.#watchPaused(), RETRY_MS).unref();
    const unwatched = [...this.#left].filter((uuid) => paused.some((domain) => domain.uuid === uuid));
    await Promise.all(unwatched.map((uuid) => this.watch(uuid)));
  }

  /** Ends the guest if it runs before `release`. Never rejects. */
  async watch(uuid: string, { lost, isJustStopped = false }: WatchOptions = {}): Promise<void> {
    this.release(uuid);
    const watch = new AbortController();
    this.#watches.set(uuid, watch);
    const end = (): void => {
      if (!watch.signal.aborted) lost?.();
      watch.abort();
    };
    const retries = lost === undefined;
    await this.#listen(uuid, { signal: watch.signal, end, retries, mayHaveMissed: !isJustStopped });
  }

  /** Listens for the guest's RESUME event. */
  async #listen(uuid: string, watch: Watch): Promise<void> {
    const { libvirt, qmp, elsewhere, log } = this.#deps;
    const { signal, end, retries, mayHaveMissed } = watch;
    const again = (): unknown => signal.aborted || this.#listen(uuid, { ...watch, mayHaveMissed: true });
    const lease = await qmp.acquire(uuid).catch((error: unknown) => {
      if (retries && !isAbsent(error)) setTimeout(again, RETRY_MS).unref();
      else end();
    });
    if (lease === undefined || signal.aborted) return lease?.release();
    const { client } = lease;
    const runs = (): void => {
      if (signal.aborted || !elsewhere.mayBeElsewhere(uuid)) return;
      log?.warn("a paused guest was resumed although another host may run its VM, so it is powered off", {
        uuid,
      });
      libvirt
        .destroy(uuid)
        .catch((error: unknown) =>
          log?.warn("libvirt could not power off a guest that must not run here", { uuid, error }),
        );
      end();
    };
    const stops = [
      client.onEvent(({ event }) => event === "RESUME" && runs()),
      client.onLoss(() => {
        lease.release();
        // Reconnect in the next turn of the event loop, when `qmp` has dropped the lost connection.
        setImmediate(again);
      }),
      lease.release,
    ];
    signal.addEventListener("abort", () => {
      for (const stop of stops) stop();
    });
    if (mayHaveMissed && (await client.execute("query-status").catch(() => undefined))?.status === "running")
      runs();
  }

  /** Stops watching the guest. Call this before Sojourn resumes or ends it. */
  release(uuid: string): void {
    this.#left.delete(uuid);
    this.#watches.get(uuid)?.abort();
    this.#watches.delete(uuid);
  }
}
