/**
 * Calculates how long a running migration will still take, from what is left to send, the rate of the last seconds
 * and the migration's rules.
 */

import type { SourceState } from "../../../protocol/source-state.ts";
import type { Errand } from "./forecast.ts";
import { type GuestFigures, memoryWritesOf } from "./known-figures.ts";
import { leftBytesOf, type MoveMeter } from "./move-meter.ts";
import { playMigration } from "./played-migration.ts";
import { writesOf } from "./writes.ts";

export type Seen = {
  errand: Errand;
  guest: GuestFigures;
  meter: Pick<MoveMeter, "bytesPerMs" | "diskWrites" | "memorySentBytes"> &
    Partial<Pick<MoveMeter, "memoryPasses">>;
};

/**
 * Returns how many milliseconds are left. This may increase, if the link gets slower or the guest writes more.
 * Undefined while the rate is not known, and during the handover.
 */
export function timeLeftMs(state: SourceState, { errand, guest, meter }: Seen): number | undefined {
  const { bytesPerMs, diskWrites, memorySentBytes } = meter;
  const copying = "sender" in state ? state : "trip" in state ? state.trip : undefined;
  if (bytesPerMs === undefined || copying === undefined) return undefined;
  const diskBytes = leftBytesOf(copying);
  if (state.phase !== "pre-copy" && state.phase !== "memory-copy") return diskBytes / bytesPerMs;
  const load = {
    vbdsBytes: errand.vbdsBytes,
    readBytes: 0,
    diskBytes,
    memoryBytes: Math.max(0, guest.memoryBytes - memorySentBytes),
  };
  const conditions = {
    readBytesPerMs: 1,
    linkBytesPerMs: bytesPerMs,
    memoryBytesPerMs: bytesPerMs,
    roundTripMs: 0,
    diskWrites: writesOf(diskWrites) ?? guest.diskWrites,
    memoryWrites: memoryWritesOf(guest, bytesPerMs),
  };
  const isDiskCopied = state.phase === "memory-copy";
  const { rules, pause } = errand;
  const passes = isDiskCopied ? meter.memoryPasses : undefined;
  if (passes === undefined) return playMigration(load, conditions, { rules, pause, isDiskCopied }).totalMs;
  // The first pass is over, so this migration itself shows how much memory the guest writes.
  const { restBytes, cpuShare, writes } = passes;
  return playMigration(
    { ...load, memoryBytes: restBytes, changingBytesMax: Math.max(...writes.map(({ bytes }) => bytes)) },
    { ...conditions, cpuShare, memoryWrites: writesOf(writes) ?? conditions.memoryWrites },
    { rules, pause, isDiskCopied },
  ).totalMs;
}
