/** Finds out what a migration would change of a VM's replication. `replicationNotes` puts that into words. */

import type { Point } from "../../../protocol/messages.ts";
import type { ReplicationRecord } from "../../../storage/metadata/records.ts";
import type { PlanRow } from "../../contract/api.ts";
import type { HostAsker } from "../../control/peers/host-requests.ts";
import { HostRefusal } from "../../control/peers/request.ts";
import type { HeldPoints } from "../../ipc/held-points.ts";
import type { ApiDeps } from "../deps.ts";

export type ReplicationEffects = Pick<PlanRow, "protectionLost" | "replicationChanges" | "pointsLost">;

const ASKED_MS = 30_000;

/**
 * `replications`: the VM's records; without any, the destination is not asked. `exact`: the recovery point that the
 * destination's replica equals.
 */
export async function replicationOutlook(
  { data }: Pick<ApiDeps, "data">,
  destination: Pick<HostAsker, "host" | "points">,
  replications: readonly ReplicationRecord[],
): Promise<ReplicationEffects & { exact?: Point }> {
  const id = replications[0]?.domain;
  if (id === undefined) return {};
  let held: HeldPoints;
  try {
    held = await destination.points(id, AbortSignal.timeout(ASKED_MS));
  } catch (error) {
    // Hosts of earlier versions lack this RPC method.
    const isScheduled = replications.some(({ everyMs }) => everyMs !== undefined);
    return error instanceof HostRefusal && isScheduled ? { protectionLost: true } : {};
  }
  const { exact, atMove } = held;
  const knowsChoices = atMove !== undefined;
  const replicationChanges = await data().replication.changesOfMove(id, {
    to: destination.host,
    knowsChoices,
  });
  const pointsLost = atMove === undefined ? lostAtEarlierVersion(held) : atMove.pointsLost;
  return {
    ...(exact && { exact }),
    ...(replicationChanges.length > 0 && { replicationChanges }),
    ...(pointsLost && { pointsLost }),
  };
}

/** Version 0.4.0 deletes the ordinary points that it has set aside as soon as it sets others aside. */
function lostAtEarlierVersion({ points, setAside = [] }: HeldPoints): PlanRow["pointsLost"] {
  const lost = setAside.filter(({ ownEndUntilMs }) => ownEndUntilMs === undefined).map(({ name }) => name);
  if (points.length < 2 || lost.length === 0) return undefined;
  return {
    points: lost,
    reason: "its earlier version of Sojourn keeps only the points that it has set aside last",
  };
}
