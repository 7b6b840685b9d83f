/** Lists the replicas of VMs (older copies on other hosts), and how many writes each one lacks. */

import type { ReplicaRow } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { reportsOf } from "./domain-reports.ts";

export async function replicaRows(deps: ApiDeps, query: string | undefined): Promise<ReplicaRow[]> {
  const { metadata, hostName } = deps;
  const one = query === undefined ? undefined : await metadata.domains.find(query);
  if (query !== undefined && one === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query });
  const records = one === undefined ? await metadata.domains.list() : [one];
  const rows: ReplicaRow[] = [];
  for (const { record, copies } of await reportsOf(deps, records)) {
    for (const { host, summary } of copies) {
      const { dirtyBlocks, ageSeconds = 0 } = summary;
      rows.push({
        domain: record.id,
        name: record.name,
        host,
        hostName: summary.hostName,
        generation: summary.generation,
        ownerGeneration: record.generation,
        ...(dirtyBlocks === undefined ? {} : { dirtyBlocks, dirtyBytes: dirtyBlocks * 4096 }),
        seenBy: hostName,
        ageSeconds,
      });
    }
  }
  return rows;
}
