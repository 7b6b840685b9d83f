/** The kernel's CPU bandwidth control: a group of threads may run for `quotaUs` in each `periodUs`. */

import type { CapWish } from "./hypervisor.ts";

export type CpuQuota = { quotaUs: number; periodUs: number };

export const DEFAULT_PERIOD_US = 100_000;
/** The kernel's limits. */
const QUOTA_US_MIN = 1_000;
const PERIOD_US = { min: 10_000, max: 1_000_000 };

/** Returns the quota closest to the requested cap. To go below the kernel's minimum quota, lengthens the period. */
export function quotaFor({ cores, gapMsMax }: CapWish): CpuQuota {
  const longestUs = Math.min(PERIOD_US.max, Math.max(PERIOD_US.min, gapMsMax * 1000));
  const periodUs = Math.round(Math.min(longestUs, Math.max(DEFAULT_PERIOD_US, QUOTA_US_MIN / cores)));
  return { quotaUs: Math.max(QUOTA_US_MIN, Math.round(cores * periodUs)), periodUs };
}
