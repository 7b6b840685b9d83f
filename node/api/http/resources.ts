/** Makes the answers of the HTTP interface that differ from the results of the control API. */

import type {
  DomainDetail,
  DomainRow,
  HostDetail,
  MemberRow,
  ReplicaSummary,
  SeenDomain,
} from "../../contract/api.ts";
import { unusableNames } from "../../contract/former-hosts.ts";
import type { Asked } from "./route.ts";

export function seenDomain({ config: _, vbdFiles, ...rest }: DomainDetail): SeenDomain {
  if (vbdFiles === undefined) return rest;
  return { ...rest, vbdFiles: vbdFiles.map(({ uri: __, ...file }) => file) };
}

/** Lists the members, each with its free memory if it has told that. */
export async function withFreeMemory(call: Asked["call"]): Promise<MemberRow[]> {
  const [members, hosts] = await Promise.all([call("members", {}), call("hosts", {})]);
  const free = new Map(hosts.map(({ host, freeMemoryBytes }) => [host, freeMemoryBytes]));
  return members.map((member) => {
    const freeMemoryBytes = free.get(member.host);
    return freeMemoryBytes === undefined ? member : { ...member, freeMemoryBytes };
  });
}

export function hostDetail(
  member: MemberRow,
  domains: readonly DomainRow[],
  members: readonly MemberRow[],
): HostDetail {
  const { host, hostName } = member;
  const lost = new Set([hostName, ...unusableNames(members)]);
  const copies = domains.flatMap(({ id, name, host: owner, hostName: ownerName, replicas }) => {
    if (owner === host) return [];
    return replicas
      .filter((replica) => replica.hostName === hostName)
      .map(({ generation, dirtyBlocks }) => ({
        domain: id,
        name,
        generation,
        hostName: ownerName,
        ...(dirtyBlocks !== undefined && { lacksBlocks: dirtyBlocks }),
      }));
  });
  return {
    ...member,
    ifItDied: domains.filter((row) => row.host === host).map((row) => lossOf(row, lost)),
    copies,
  };
}

/** `lostHosts`: the names of the hosts whose copies do not count. */
function lossOf(row: DomainRow, lostHosts: ReadonlySet<string>): HostDetail["ifItDied"][number] {
  const { id, name, state, replicas, protection = [] } = row;
  const ageOf = (replica: ReplicaSummary): number =>
    protection.find((copy) => copy.hostName === replica.hostName)?.point?.ageSeconds ??
    replica.ageSeconds ??
    0;
  const [newest] = replicas
    .filter((replica) => !lostHosts.has(replica.hostName))
    .toSorted((a, b) => b.generation - a.generation || ageOf(a) - ageOf(b));
  const next = row.restart?.takesOver;
  const lost = {
    domain: id,
    name,
    state,
    ...(next !== undefined && !lostHosts.has(next) && { restartsOn: next }),
  };
  if (newest === undefined) return lost;
  const { generation, dirtyBlocks, ageSeconds } = newest;
  return {
    ...lost,
    copyOn: newest.hostName,
    copyGeneration: generation,
    ...(dirtyBlocks !== undefined && { copyLacksBlocks: dirtyBlocks }),
    ...(ageSeconds !== undefined && { copyCountedSecondsAgo: ageSeconds }),
  };
}
