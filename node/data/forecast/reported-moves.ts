/** Learns from migrations that were recorded before there were forecasts: their reports have sizes and times only. */

import type { DomainRecord, HistoryRecord } from "../../../storage/metadata/records.ts";
import type { HopReport } from "../../contract/api.ts";
import type { EndedMove } from "./known-figures.ts";

export type MovedDomain = Pick<DomainRecord, "id" | "hypervisor" | "memoryBytes" | "vbds">;

/**
 * The report of an early migration does not say how long it took besides copying: to connect, to start the guest, and
 * to hand over. This time is assumed for that.
 */
const FIXED_MS = 500;

/**
 * Estimates what `MoveMeter` would have measured. Returns undefined if the migration did not end well, or the VM was
 * off.
 */
export function moveOfReport(
  { migration, from, to, startedAt, outcome, figures }: HistoryRecord,
  { id, hypervisor, memoryBytes, vbds }: MovedDomain,
): EndedMove | undefined {
  if (outcome !== "completed") return undefined;
  const report = JSON.parse(figures) as HopReport;
  if (report.wasOff === true) return undefined;
  const { totalMs, downtimeMs, blocksChanged, diskBytesSent, memoryBytesSent } = report;
  const copyingMs = Math.max(totalMs / 2, totalMs - FIXED_MS);
  const sentBytes = diskBytesSent + memoryBytesSent;
  // A source that was restarted on the way reports neither bytes nor times.
  if (!(copyingMs > 0 && sentBytes > 0)) return undefined;
  const transfer = (bytes: number) => ({ bytes, ms: (copyingMs * bytes) / sentBytes });
  return {
    kind: "move",
    id: migration,
    domain: id,
    hypervisor,
    from,
    to,
    atMs: startedAt,
    outcome: {
      totalMs,
      downtimeMs,
      isCompared: false,
      read: { ms: 0, bytes: 0 },
      vbdsBytes: vbds.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0),
      lackedBytes: Math.min(blocksChanged * 4096, diskBytesSent),
      disk: transfer(diskBytesSent),
      diskWrites: [],
      memorySizeBytes: memoryBytes,
      memory: transfer(memoryBytesSent),
      memoryWrites: [],
      firstPassBytes: Math.min(memoryBytes, memoryBytesSent),
    },
  };
}
