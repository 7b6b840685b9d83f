/**
 * Lists a VM's copies from two kinds of records: replicas that migrations left behind, and replicas that get recovery
 * points.
 */

import type { Metadata } from "./metadata.ts";
import type { ReplicaRecord, ReplicationRecord } from "./records.ts";

export type KnownCopy = Pick<ReplicaRecord, "host" | "generation" | "updatedAt"> & {
  /**
   * The copy is a recovery point from the middle of `generation`, so the generation log cannot tell which blocks it
   * lacks.
   */
  isPoint?: true;
};

/** Leaves out the copies of hosts that were revoked or have left: no VM can be got back from them. */
export function onMembers<Copy extends { host: string }>(
  copies: readonly Copy[],
  membership: { isMember(host: string): boolean },
): Copy[] {
  return copies.filter(({ host }) => membership.isMember(host));
}

/** Returns one entry for each host with a complete copy, the newest copy first. All records must be of one VM. */
export function copiesOf(
  replicas: readonly ReplicaRecord[],
  replications: readonly ReplicationRecord[],
): KnownCopy[] {
  const points = replications.flatMap(({ host, point }): KnownCopy[] =>
    point === undefined ? [] : [{ host, generation: point.generation, updatedAt: point.atMs, isPoint: true }],
  );
  return [...points, ...replicas.filter(({ state }) => state !== "unknown")]
    .filter(({ generation }) => generation > 0)
    .toSorted((a, b) => b.generation - a.generation || b.updatedAt - a.updatedAt)
    .filter(({ host }, index, all) => all.findIndex((other) => other.host === host) === index);
}

/**
 * Lists the replicas of one VM, or of all, with times for people. A migration stores all that it hears of with its own
 * time, but none is newer than the end of its generation.
 */
export async function datedReplicas(
  { replicas, custody }: Pick<Metadata, "replicas" | "custody">,
  domain?: string,
): Promise<ReplicaRecord[]> {
  const stored = await replicas.list(domain);
  const endsMs = await custody.endTimes(stored);
  return stored.map((replica, index) => ({
    ...replica,
    updatedAt: Math.min(replica.updatedAt, endsMs[index] ?? Number.POSITIVE_INFINITY),
  }));
}
