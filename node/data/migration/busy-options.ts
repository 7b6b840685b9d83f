/** Encodes a migration's busy-guest options as numbers, because queue records can store only numeric options. */

import type { IfBusy, PauseSettings } from "../../../protocol/pause-policy.ts";
import type { WaitingRecord } from "../../../storage/metadata/records.ts";

export function storedIfBusy(ifBusy: readonly IfBusy[] | undefined): WaitingRecord["options"] {
  if (ifBusy === undefined) return {};
  return { maySlow: Number(ifBusy.includes("slow")), mayRestart: Number(ifBusy.includes("restart")) };
}

/** Returns the downtime settings that the migration's options override. */
export function pauseSettingsIn({
  downtimeMaxMs,
  maySlow,
  mayRestart,
}: WaitingRecord["options"]): Partial<PauseSettings> {
  const ifBusy: IfBusy[] = [
    ...(maySlow ? (["slow"] as const) : []),
    ...(mayRestart ? (["restart"] as const) : []),
  ];
  return { ...(downtimeMaxMs !== undefined && { downtimeMaxMs }), ...(maySlow !== undefined && { ifBusy }) };
}
