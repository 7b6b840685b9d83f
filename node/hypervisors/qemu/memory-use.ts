/**
 * Measures how much memory a QEMU guest uses, and how fast it writes it. QEMU hashes a sample of the pages twice. That
 * needs no dirty log, so it neither slows the guest nor disturbs a migration.
 */

import { setTimeout as pause } from "node:timers/promises";
import type { MemoryUse } from "../hypervisor.ts";
import type { QmpClient } from "../qmp/qmp-client.ts";
import { type QemuAccess, statusOf, vcpusOf } from "./vcpu-threads.ts";

/** The shortest time that every supported QEMU accepts. */
const MEASURE_SECONDS = 1;
/** One page of the sample stands for 1 MiB, which is also the unit of QEMU's result. */
const SAMPLE_PAGES_PER_GIB = 1024;
const POLL_MS = 100;
const POLLS_MAX = 30;
/** The lines of /proc/PID/status that count pages which the process has touched, in KiB. */
const USED_FIELDS = ["VmRSS", "VmSwap", "HugetlbPages"];

/** Never rejects: a figure that cannot be measured is left out. */
export async function measureMemory(id: string, access: QemuAccess): Promise<MemoryUse> {
  const usedBytes = await usedBytesOf(id, access).catch(() => undefined);
  const writtenBytesPerSecond = await access
    .clientOf(id)
    .then(dirtyRateOf)
    .catch(() => undefined);
  return { usedBytes, writtenBytesPerSecond };
}

/** Returns the memory that the process uses. Includes QEMU's own, and pages that the guest filled with zeroes. */
async function usedBytesOf(id: string, access: QemuAccess): Promise<number | undefined> {
  const { pid } = await vcpusOf(id, access);
  return USED_FIELDS.reduce((sum, field) => sum + (statusOf(pid, field)[0] ?? 0) * 1024, 0) || undefined;
}

/** Measures the dirty rate. Polls, because QEMU sends no event. Rejects while another program is measuring. */
async function dirtyRateOf(client: QmpClient): Promise<number | undefined> {
  await client.execute("calc-dirty-rate", {
    "calc-time": MEASURE_SECONDS,
    "sample-pages": SAMPLE_PAGES_PER_GIB,
  });
  await pause(MEASURE_SECONDS * 1000);
  for (let poll = 0; poll < POLLS_MAX; poll++) {
    await pause(POLL_MS);
    const { status, "dirty-rate": mebibytes = -1 } = await client.execute("query-dirty-rate");
    // The rate is negative for a guest of less than 128 MiB, of which QEMU takes no sample.
    if (status === "measured") return mebibytes < 0 ? undefined : mebibytes * 2 ** 20;
  }
  return undefined;
}
