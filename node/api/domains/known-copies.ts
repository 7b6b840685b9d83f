/** Lists the copies of a VM on other hosts: those that migrations left behind, and replicas with recovery points. */

import { copiesOf, datedReplicas, type KnownCopy } from "../../../storage/metadata/known-copies.ts";
import type { ApiDeps } from "../deps.ts";

/** Returns one entry for each host, the newest copy first. */
export async function knownCopies(
  { metadata, self }: Pick<ApiDeps, "metadata" | "self">,
  domain: string,
): Promise<KnownCopy[]> {
  const copies = copiesOf(await datedReplicas(metadata, domain), await metadata.replications.list(domain));
  return copies.filter(({ host }) => host !== self);
}
