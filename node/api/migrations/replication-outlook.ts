/** Finds out what a migration would change of a VM's replication. `replicationNotes` puts that into words. */

import type { Point } from "../../../protocol/messages.ts";
import type { ReplicationRecord } from "../../../storage/metadata/records.ts";
import type { PlanRow } from "../../contract/api.ts";
import type { HostAsker } from "../../control/peers/host-requests.ts";
import type { ApiDeps } from "../deps.ts";

export type ReplicationEffects = Pick<PlanRow, "replicationChanges" | "pointsLost">;

const ASKED_MS = 30_000;

/**
 * `replications`: the VM's records; without any, the destination is not asked. `exact`: the recovery point that the
 * destination's replica equals.
 */
export async function replicationOutlook(
  { data }: Pick<ApiDeps, "data">,
  destination: Pick<HostAsker, "host" | "ask">,
  replications: readonly ReplicationRecord[],
): Promise<ReplicationEffects & { exact?: Point }> {
  const id = replications[0]?.domain;
  if (id === undefined) return {};
  // Ignore the error: the plan reports a host that does not answer.
  const held = await destination
    .ask("points", { domain: id }, AbortSignal.timeout(ASKED_MS))
    .catch(() => undefined);
  if (held === undefined) return {};
  const { exact, atMove: { pointsLost } = {} } = held;
  const replicationChanges = await data().replication.changesOfMove(id, destination.host);
  return {
    ...(exact && { exact }),
    ...(replicationChanges.length > 0 && { replicationChanges }),
    ...(pointsLost && { pointsLost }),
  };
}
