/** Computes the migration parameters that make QEMU pause the guest once little enough memory is left. */

import type { QmpVersion } from "../qmp/qmp-client.ts";
import { isOlder } from "./version.ts";

/** The first version of QEMU with `avail-switchover-bandwidth`, by which we set the bandwidth that it assumes. */
const QEMU_GIVEN_BANDWIDTH_MIN = { major: 8, minor: 2 };
/** The highest `downtime-limit` that QEMU accepts. */
const DOWNTIME_MS_MAX = 2_000_000;
/** The rate to assume until one was measured, in bytes per second. With a low rate, QEMU stops the guest earlier. */
const UNMEASURED = 20 << 20;

/** True if this QEMU can be told exactly at how many bytes of unsent memory it may stop the guest. */
export function canSetStopBytes(version: Pick<QmpVersion, "major" | "minor">): boolean {
  return !isOlder(version, QEMU_GIVEN_BANDWIDTH_MIN);
}

/**
 * Returns the parameters with which QEMU stops the guest once at most `bytes` of its memory are left to send. `bandwidth`:
 * the highest rate of the migration, 0 if there is none. `measured`: the rate of the migration while nothing limited it, 0 if
 * it is not known yet. Both are in bytes per second.
 */
export function stopLimit(
  version: Pick<QmpVersion, "major" | "minor">,
  { bytes, bandwidth, measured }: { bytes: number; bandwidth: number; measured: number },
): Record<string, number> {
  // QEMU stops the guest when it could send the rest of the memory within the downtime limit, at the given bandwidth. With a
  // limit of one millisecond, the bandwidth × 1 ms is the number of bytes.
  if (canSetStopBytes(version)) {
    // Some versions from 10.1 on stop the guest without counting its dirty pages anew if their estimate equals the limit.
    // An estimate is whole pages, so an odd limit never equals it.
    const oddBytes = 2 * Math.floor(bytes / 2) + 1;
    return { "downtime-limit": 1, "avail-switchover-bandwidth": oddBytes * 1000 };
  }
  // An older QEMU assumes the rate of the last 100 ms. Without a bandwidth limit, use the shortest downtime limit, 1 ms,
  // although QEMU then often stops an idle guest before the freeze. With 0, it would stop any guest after the first pass.
  if (bandwidth === 0) return { "downtime-limit": 1 };
  const rate = Math.min(bandwidth, measured || UNMEASURED);
  return { "downtime-limit": Math.min(DOWNTIME_MS_MAX, Math.max(1, Math.ceil((bytes * 1000) / rate))) };
}
