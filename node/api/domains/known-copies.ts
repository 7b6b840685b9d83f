/** Lists the copies of a domain on other hosts: those that migrations have left, and those that have got points. */

import type { ReplicaRecord } from "../../../storage/records.ts";
import type { ApiParts } from "../parts.ts";

/** Returns one entry for each host, the newest copy first. */
export async function knownCopies(
  { metadata, self }: Pick<ApiParts, "metadata" | "self">,
  domain: string,
): Promise<Pick<ReplicaRecord, "host" | "generation" | "updatedAt">[]> {
  const points = (await metadata.protections.list(domain)).flatMap(({ host, point }) =>
    point === undefined ? [] : [{ host, generation: point.generation, updatedAt: point.atMs }],
  );
  return [...points, ...(await metadata.replicas.list(domain))]
    .filter(({ host, generation }) => host !== self && generation > 0)
    .toSorted((a, b) => b.generation - a.generation || b.updatedAt - a.updatedAt)
    .filter(({ host }, index, all) => all.findIndex((other) => other.host === host) === index);
}
