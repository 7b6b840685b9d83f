/** How much free memory Xen needs for a guest, as `libxl_domain_need_memory` counts it. */

import { largestBytes, parseXenConfig } from "./config.ts";

const MIB = 1 << 20;
/** Xen's page tables take 1 MiB for each vCPU, and a page for each MiB that the guest may get. */
const PAGE_BYTES = 4096;
const EXTRA_BYTES = 2 * MIB;

/** `targetBytes`: the memory of a running guest, which its balloon may have changed since its boot. */
export function neededXenBytes(
  { memoryBytes, config: text }: { memoryBytes: number; config: string },
  targetBytes = memoryBytes,
): number {
  const config = parseXenConfig(text);
  const { maxvcpus = config.cpus, shadow_memory: tablesMib } = config.options;
  const usualBytes = maxvcpus * MIB + (largestBytes(memoryBytes, config) / MIB) * PAGE_BYTES;
  return targetBytes + (tablesMib === undefined ? usualBytes : tablesMib * MIB) + EXTRA_BYTES;
}
