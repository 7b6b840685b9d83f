/**
 * Detects "narrow" paths, which silently drop large packets (MTU black holes), and uses smaller packets there.
 *
 * A router reports a packet that is too large, but many firewalls drop that report. A connection then opens, but its
 * first large message never arrives, and the other host looks dead. So after such a stall, the next connection to that
 * address uses small segments. If it works, a probe with large packets tests whether the path is narrow, or the host
 * was only silent for a while.
 */

import type { NetworkLog } from "./network-log.ts";

/** After this time a narrow path is probed again with large packets, because the network may have been repaired. */
const TRIED_AGAIN_MS = 10 * 60_000;

/** Returns whether a message with large packets gets through to the host at `address`. */
export type LargeProbe = (address: string) => Promise<boolean>;

export class NarrowPaths {
  readonly #log: NetworkLog;
  readonly #probe: LargeProbe;
  /** The IP addresses to which a connection has stalled. `atMs`: when the state began. */
  readonly #paths = new Map<string, { state: "suspected" | "probed" | "narrow"; atMs: number }>();
  #onChange: (ips: readonly string[]) => void = () => {};

  constructor(log: NetworkLog, probe: LargeProbe) {
    this.#log = log;
    this.#probe = probe;
  }

  /** Calls `listener` with the IP addresses to which large packets get lost, whenever they change. */
  watch(listener: (ips: readonly string[]) => void): void {
    this.#onChange = listener;
  }

  /** Whether connections to this IP address should have small segments. */
  isNarrow(ip: string | undefined): boolean {
    return ip !== undefined && this.#paths.has(ip);
  }

  /** Call this when an open connection to the IP address has stalled: the host did not acknowledge or answer. */
  stalled(ip: string | undefined): void {
    if (ip !== undefined && !this.#paths.has(ip)) this.#set(ip, "suspected");
  }

  /** Call this when a connection with small segments works: probes whether large packets get through to `address`, too. */
  async worked(ip: string, address: string): Promise<void> {
    const { state, atMs } = this.#paths.get(ip) ?? {};
    const isOld = atMs !== undefined && performance.now() - atMs > TRIED_AGAIN_MS;
    if (state === undefined || state === "probed" || (state === "narrow" && !isOld)) return;
    this.#set(ip, "probed");
    const carriesLarge = await this.#probe(address).catch(() => false);
    if (carriesLarge) this.#paths.delete(ip);
    else this.#set(ip, "narrow");
    if (!carriesLarge)
      this.#log.warn("large packets to a host get lost on the way, so smaller ones are used", { address });
    if (carriesLarge !== (state === "suspected"))
      this.#onChange([...this.#paths].filter(([, each]) => each.state === "narrow").map(([each]) => each));
  }

  #set(ip: string, state: "suspected" | "probed" | "narrow"): void {
    this.#paths.set(ip, { state, atMs: performance.now() });
  }
}
