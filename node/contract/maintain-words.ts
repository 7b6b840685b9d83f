/** Rules about maintenance runs and plans that the daemon and its clients share. */

import type { MaintenancePlan, MaintenanceRun, Objection } from "./api.ts";

export function isOver({ state }: MaintenanceRun): boolean {
  return state === "done" || state === "ended";
}

export function objectionsIn({
  objections,
  turns,
}: Pick<MaintenancePlan, "objections" | "turns">): Objection[] {
  return [...objections, ...turns.flatMap((turn) => turn.objections)];
}

/** Whether the objection keeps a run from starting. A plan lists an accepted outage as a note. */
export function isRefusal({ verdict }: Objection): boolean {
  return verdict === "refuse" || verdict === "outage";
}
