/** Lists the copies of a VM on other members: those that migrations left behind, and replicas with recovery points. */

import {
  copiesOf,
  datedReplicas,
  type KnownCopy,
  onMembers,
} from "../../../storage/metadata/known-copies.ts";
import type { ApiDeps } from "../deps.ts";

/** Returns one entry for each host, the newest copy first. */
export async function knownCopies(
  {
    metadata,
    self,
    membership,
  }: Pick<ApiDeps, "metadata" | "self"> & { membership: Pick<ApiDeps["membership"], "isMember"> },
  domain: string,
): Promise<KnownCopy[]> {
  const copies = copiesOf(await datedReplicas(metadata, domain), await metadata.replications.list(domain));
  return onMembers(copies, membership).filter(({ host }) => host !== self);
}
