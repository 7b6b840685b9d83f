/**
 * `bin.ts` keeps the control process's heap small. With thousands of VMs, garbage collection then takes two thirds of
 * the time of `list` and `status`. So a large cluster gets V8's usual settings back.
 */

import { setFlagsFromString } from "node:v8";

export const LARGE_HEAP_DOMAINS_MIN = 2_000;

let isLarge = false;

/** `domains`: how many VMs this host knows of. */
export function fitHeapTo(domains: number): void {
  if (isLarge || domains < LARGE_HEAP_DOMAINS_MIN) return;
  isLarge = true;
  setFlagsFromString("--semi-space-growth-factor=2");
  setFlagsFromString("--no-optimize-for-size");
}
