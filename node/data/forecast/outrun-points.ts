/** Forecasts whether a VM writes more between two recovery points than the link carries in that time. */

import type { Outrun } from "../../ipc/data-side.ts";
import { figuresOf, type Journey, type Known } from "./known-figures.ts";
import { writtenIn } from "./writes.ts";

/** Returns undefined if the link keeps up, or if its rate is not known. `bytesPerSecondMax`: the operator's limit. */
export function outrunOf(
  known: Known,
  journey: Journey,
  { everyMs, bytesPerSecondMax }: { everyMs: number; bytesPerSecondMax: number },
): Outrun | undefined {
  const request = {
    memorySizeBytes: 0,
    isCompared: false,
    roundTripMs: 0,
    bytesPerMsMax: bytesPerSecondMax / 1000,
  };
  const conditions = figuresOf(known, journey, request)?.conditions;
  if (conditions === undefined) return undefined;
  const writtenBytesPerSecond = (writtenIn(conditions.diskWrites, everyMs) * 1000) / everyMs;
  const sentBytesPerSecond = conditions.linkBytesPerMs * 1000;
  return writtenBytesPerSecond > sentBytesPerSecond
    ? { writtenBytesPerSecond, sentBytesPerSecond }
    : undefined;
}
