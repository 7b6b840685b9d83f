/** Finds out how fast data reaches another host, from the kernel's measurements. */

import type { Pace } from "./network.ts";
import type { TcpInfo } from "./socket-options.ts";

type Measured = Pick<TcpInfo, "minRttUs" | "bytesAcked" | "deliveryRate" | "isRateAtLeast">;

/**
 * The kernel's measured speed is correct only after this many bytes have arrived. Before that, TCP is still finding
 * out how fast it can send.
 */
const MEASURED_BYTES = 1 << 20;
/** If the shortest round trip is longer than this, the other host counts as far away: it is probably at another site. */
const LONG_WAY_US = 2_000;
/**
 * The assumed speed to a host at another site, until it has been measured. Many such links are faster, but few are
 * slower.
 */
const LONG_WAY_BYTES_PER_SECOND = 12_500_000;

export function paceOf(info: Measured | undefined): Pace | undefined {
  if (info?.deliveryRate === undefined) return undefined;
  if (info.bytesAcked >= MEASURED_BYTES)
    return { bytesPerSecond: info.deliveryRate, isAtLeast: info.isRateAtLeast, isNear: !isFar(info) };
  return isFar(info) ? { bytesPerSecond: LONG_WAY_BYTES_PER_SECOND, isAssumed: true } : undefined;
}

export function isFar(info: Measured | undefined): boolean {
  return info !== undefined && info.minRttUs > LONG_WAY_US;
}
