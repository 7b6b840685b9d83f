/** Reports the VMs of this host that wait in post-copy for a source which is silent, or is cut off by a revocation. */

import { postCopies } from "../../../storage/metadata/journal-queries.ts";
import type { MemberRow, StatusProblem } from "../../contract/api.ts";
import { lostSourceHint, lostSourceText } from "../../errors/lost-source.ts";
import type { ApiDeps } from "../deps.ts";
import { lostAmong } from "../failover/lost-hosts.ts";

export async function silentSources(
  { metadata, hostName, peers }: Pick<ApiDeps, "metadata" | "hostName" | "peers">,
  members: readonly MemberRow[],
): Promise<StatusProblem[]> {
  const lost = lostAmong(members);
  return (await postCopies(metadata)).flatMap(({ name, source }): StatusProblem[] => {
    const facts = { name, hostName, source: peers.nameOf(source), isMember: peers.isMember(source) };
    if (facts.isMember && !lost.has(source)) return [];
    const [says, remedy] = [lostSourceText(facts), lostSourceHint(facts)];
    return [{ code: "SOURCE_SILENT", isUrgent: true, domain: name, host: facts.source, says, remedy }];
  });
}
