/** Merges the two kinds of records about a domain's copies: those that migrations have left, and those that got points. */

import type { ProtectionRecord, ReplicaRecord } from "./records.ts";

export type KnownCopy = Pick<ReplicaRecord, "host" | "generation" | "updatedAt"> & {
  /** The copy is from within `generation`, so the logs of generations do not say what it lacks. */
  isPoint?: true;
};

/** Takes the records of one domain. Returns one entry for each host with a complete copy, the newest copy first. */
export function copiesOf(
  replicas: readonly ReplicaRecord[],
  protections: readonly ProtectionRecord[],
): KnownCopy[] {
  const points = protections.flatMap(({ host, point }): KnownCopy[] =>
    point === undefined ? [] : [{ host, generation: point.generation, updatedAt: point.atMs, isPoint: true }],
  );
  return [...points, ...replicas]
    .filter(({ generation }) => generation > 0)
    .toSorted((a, b) => b.generation - a.generation || b.updatedAt - a.updatedAt)
    .filter(({ host }, index, all) => all.findIndex((other) => other.host === host) === index);
}
