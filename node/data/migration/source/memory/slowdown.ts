/** Slows one migration's guest by a cap on its vCPUs, in steps, and measures how far and for how long. */

import type { CpuCap } from "../../../../hypervisors/hypervisor.ts";
import type { Log } from "../../../../system/log.ts";
import { reasonOf } from "../../session.ts";

export type SlowdownDeps = {
  domain: string;
  cap: CpuCap | undefined;
  /** The longest time for which the cap should keep the guest from running. */
  gapMsMax: number;
  log: Pick<Log, "info" | "warn">;
  nowMs(): number;
};

/** An idle guest's CPU time is too small to measure. It counts as this many cores. */
const USED_CORES_MIN = 0.001;

export class Slowdown {
  readonly #deps: SlowdownDeps;
  /** How many cores the guest used before it was slowed. */
  #usedCores: number | undefined;
  /** The last cap; kept while it is lifted, so that slowing can go on from there. */
  #cores: number | undefined;
  #isAtFloor = false;
  #obstacle: string | undefined;
  #isWanted = false;
  #step: Promise<void> | undefined;
  #cappedSinceMs: number | undefined;
  #cappedMs = 0;

  constructor(deps: SlowdownDeps) {
    this.#deps = deps;
    if (deps.cap === undefined) this.#obstacle = "its hypervisor cannot limit a guest's CPU time";
  }

  /** Why the guest cannot be slowed; undefined if no reason is known. */
  get obstacle(): string | undefined {
    return this.#obstacle;
  }

  /** True if the CPU limit is already the lowest that the hypervisor supports. */
  get isAtFloor(): boolean {
    return this.#isAtFloor;
  }

  get isCapped(): boolean {
    return this.#cappedSinceMs !== undefined;
  }

  /** True while a cap is being set. */
  get isChanging(): boolean {
    return this.#step !== undefined;
  }

  /** The fraction of its CPU time that the guest had under the last limit; undefined if it was never throttled. */
  get share(): number | undefined {
    return this.#cores === undefined ? undefined : Math.min(1, this.#cores / this.#usedCores!);
  }

  get cappedMs(): number {
    const nowMs = this.#deps.nowMs();
    return this.#cappedMs + nowMs - (this.#cappedSinceMs ?? nowMs);
  }

  /**
   * Multiplies the guest's CPU time by `factor`; 1 sets the last cap again. The first call measures the guest for a
   * moment, and sets no cap unless `isNeeded` holds after that. Never rejects: a failure becomes the `obstacle`.
   */
  tighten(factor: number, isNeeded: () => boolean = () => true): Promise<void> {
    this.#isWanted = true;
    this.#step ??= this.#tighten(factor, isNeeded)
      .catch(async (error: unknown) => {
        this.#obstacle = reasonOf(error);
        this.#deps.log.warn("the guest cannot be slowed", { reason: this.#obstacle });
        await this.#lift();
      })
      .finally(() => {
        this.#step = undefined;
      });
    return this.#step;
  }

  /** Gives the guest all its CPU time back. Never rejects. */
  async lift(): Promise<void> {
    if (!this.#isWanted) return;
    this.#isWanted = false;
    await this.#lift();
  }

  async #tighten(factor: number, isNeeded: () => boolean): Promise<void> {
    const { domain, cap, gapMsMax, log, nowMs } = this.#deps;
    if (cap === undefined || this.#obstacle !== undefined) return;
    // Start from what the vCPUs really use: a cap above that would change nothing.
    if (this.#cores === undefined) this.#usedCores = Math.max(USED_CORES_MIN, await cap.usedCores(domain));
    if (!this.#isWanted || !isNeeded()) return;
    const cores = (this.#cores ?? this.#usedCores!) * factor;
    this.#cores = await cap.set(domain, { cores, gapMsMax });
    this.#isAtFloor ||= this.#cores > cores * 1.25;
    if (this.#isWanted) this.#cappedSinceMs ??= nowMs();
    log.info("guest slowed", { cores: this.#cores, usedCores: this.#usedCores, isAtFloor: this.#isAtFloor });
  }

  async #lift(): Promise<void> {
    const { domain, cap, log } = this.#deps;
    this.#cappedMs = this.cappedMs;
    this.#cappedSinceMs = undefined;
    await cap?.lift(domain).catch((error: unknown) => {
      log.warn("the guest is still slowed; removing its CPU limit is tried again", {
        reason: reasonOf(error),
      });
    });
  }
}
