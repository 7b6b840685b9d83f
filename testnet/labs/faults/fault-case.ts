/** A case of `npm run testnet -- faults`, and its result. */

import type { FaultPoint } from "../../../node/errors/fault-points.ts";
import type { Stage, Workload } from "./stage.ts";

export type Side = "source" | "destination" | "both" | "link" | "control link";

export type Outcome = {
  /** The name of the host on which the domain ran at the end. */
  host: string;
  generation: number;
  outcome: "completed" | "rolled back";
  /** The longest time in which the guest completed no I/O. */
  pauseMs: number;
  /** How the disturbed migration found out which blocks to send ("rung"). Absent if its report was lost. */
  rung?: string;
  diskBytesSent?: number;
  /** How the first migration after the disturbance found out which blocks to send. */
  nextRung: string;
};

export type FaultCase = {
  name: string;
  side: Side;
  /** What goes wrong in this case, as a text for people. */
  fault: string;
  /** Whether the short run includes this case. */
  isFast: boolean;
  workload: Workload;
  run(stage: Stage, context: { name: string; seed: number; workload: Workload }): Promise<Outcome>;
};

export type CaseResult = { name: string; side: Side; fault: string; ok: boolean; durationMs: number } & (
  | ({ ok: true; verified: true } & Outcome)
  | { ok: false; problem: string; log: Record<string, string> }
);

/** Faults at these points happen only if blocks are still missing when the guest runs at the destination. */
const POINTS_WITH_MISSING_BLOCKS: readonly FaultPoint[] = [
  "destination-superseding-write",
  "source-postcopy",
  "destination-postcopy",
];

/** Returns the guest's workload for a fault at this point. A guest that writes rarely may leave no missing blocks. */
export function workloadFor(point: FaultPoint): Workload {
  return POINTS_WITH_MISSING_BLOCKS.includes(point) ? "writes" : "web";
}
