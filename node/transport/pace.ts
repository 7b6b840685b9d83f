/** Finds out how fast data reaches another host, from the kernel's measurements. */

import type { Pace } from "./network.ts";
import type { TcpInfo } from "./socket-options.ts";

type Measured = Pick<TcpInfo, "minRttUs" | "bytesAcked" | "deliveryRate" | "isRateAtLeast" | "busyMs">;

/**
 * The kernel's measured speed is correct only after this many bytes have arrived. Before that, TCP is still finding
 * out how fast it can send.
 */
const MEASURED_BYTES = 1 << 20;
/** If the shortest round trip is longer than this, the other host counts as far away: it is probably at another site. */
const LONG_WAY_US = 2_000;
/** The assumed speed to another site until it is measured. Few such links are slower. */
const LONG_WAY_BYTES_PER_SECOND = 12_500_000;

/** A link's usual speed is the upper quartile of its last 32 measurements. That ignores a traffic shaper's bursts. */
const RECENT = { count: 32, share: 1 / 4 } as const;
/** A measurement below this fraction of the link's usual speed is ignored as a dip. */
const DIP_SHARE = 1 / 2;
/** A path is clogged if, over `ms`, it had data pending for `share` of the time yet stayed below `bytesPerSecond`. */
const CLOGGED = { ms: 1_000, share: 0.9, bytesPerSecond: 30e6 } as const;

/**
 * Estimates a connection's speed, ignoring dips caused by a busy host. Within one site, a kernel sample covers under a
 * millisecond, so it dips whenever either host waits for a CPU. A slow link is slow in nearly all samples. The
 * exception is a slow tunnel that begins nearby: it accepts fast bursts, so `CLOGGED` detects it.
 */
export class PaceMeter {
  readonly #rates: number[] = [];
  #notedBytes = 0;
  #period: { atMs: number; busyMs: number; bytesAcked: number } | undefined;
  #isClogged = false;

  read(info: Measured | undefined, nowMs = performance.now()): Pace | undefined {
    if (info === undefined) return undefined;
    this.#watchClogging(info, nowMs);
    const pace = paceOf(info);
    if (pace?.isNear !== true || this.#isClogged) return pace;
    const latest = pace.bytesPerSecond;
    const rates = this.#rates;
    // The kernel repeats a measurement until it has a new one.
    if (latest !== rates.at(-1) || info.bytesAcked - this.#notedBytes >= MEASURED_BYTES) {
      this.#notedBytes = info.bytesAcked;
      rates.push(latest);
      if (rates.length > RECENT.count) rates.shift();
    }
    const usual = rates.toSorted((a, b) => b - a)[Math.floor((rates.length - 1) * RECENT.share)]!;
    return latest < usual * DIP_SHARE ? { ...pace, bytesPerSecond: usual } : pace;
  }

  #watchClogging({ busyMs = 0, bytesAcked }: Measured, atMs: number): void {
    const period = (this.#period ??= { atMs, busyMs, bytesAcked });
    const ms = atMs - period.atMs;
    if (ms < CLOGGED.ms) return;
    this.#period = { atMs, busyMs, bytesAcked };
    const isSlow = ((bytesAcked - period.bytesAcked) * 1000) / ms < CLOGGED.bytesPerSecond;
    // Stay "clogged" until throughput rises: the backlog may have gone only because compression was turned on.
    this.#isClogged = isSlow && (this.#isClogged || busyMs - period.busyMs >= ms * CLOGGED.share);
  }
}

/** Returns the speed according to a single measurement. */
export function paceOf(info: Measured | undefined): Pace | undefined {
  if (info?.deliveryRate === undefined) return undefined;
  if (info.bytesAcked >= MEASURED_BYTES)
    return { bytesPerSecond: info.deliveryRate, isAtLeast: info.isRateAtLeast, isNear: !isFar(info) };
  return isFar(info) ? { bytesPerSecond: LONG_WAY_BYTES_PER_SECOND, isAssumed: true } : undefined;
}

export function isFar(info: Measured | undefined): boolean {
  return info !== undefined && info.minRttUs > LONG_WAY_US;
}
