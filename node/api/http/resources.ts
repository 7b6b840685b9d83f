/** Answers of the HTTP interface that differ from the results of the control API. */

import { z } from "zod";
import type { DomainDetail as Detail, DomainRow, MemberRow } from "../../contract/api.ts";
import { DomainDetail, DomainRowState, VbdFile } from "../../contract/schemas/domains.ts";
import { MemberRow as Member } from "../../contract/schemas/hosts.ts";
import { Count, GenerationNumber, Seconds } from "../../contract/schemas/values.ts";

/**
 * The fields of a domain that readers of the HTTP interface may see. The NBD addresses of its disks are missing, and
 * so are settings that may hold passwords.
 */
export const SeenDomain = z.strictObject({
  ...DomainDetail.omit({ config: true }).shape,
  vbdFiles: z
    .array(VbdFile.omit({ uri: true }))
    .readonly()
    .exactOptional(),
});

export function seenDomain({ config: _, vbdFiles, ...rest }: Detail): z.infer<typeof SeenDomain> {
  if (vbdFiles === undefined) return rest;
  return { ...rest, vbdFiles: vbdFiles.map(({ uri: __, ...file }) => file) };
}

const Loss = z.strictObject({
  domain: z.string().describe("the domain's id"),
  name: z.string(),
  state: DomainRowState,
  copyOn: z
    .string()
    .describe("the host with the newest copy; absent if the domain would be lost")
    .exactOptional(),
  copyGeneration: GenerationNumber.exactOptional(),
  copyLacksBlocks: Count.describe("blocks of 4 KiB written since that copy").exactOptional(),
  copyCountedSecondsAgo: Seconds.exactOptional(),
});

export const HostDetail = z.strictObject({
  ...Member.shape,
  ifItDied: z
    .array(Loss)
    .readonly()
    .describe("this host's domains, and what is left of each if the host is lost"),
  copies: z
    .array(
      z.strictObject({
        ...{ domain: z.string(), name: z.string(), generation: GenerationNumber },
        hostName: z.string().describe("the domain's host"),
        lacksBlocks: Count.describe("blocks of 4 KiB written since this copy").exactOptional(),
      }),
    )
    .readonly()
    .describe("copies of other hosts' domains that it keeps"),
});

export type HostDetail = z.infer<typeof HostDetail>;

export function hostDetail(member: MemberRow, domains: readonly DomainRow[]): HostDetail {
  const { host, hostName } = member;
  const copies = domains.flatMap(({ id, name, host: owner, hostName: ownerName, replicas }) => {
    if (owner === host) return [];
    return replicas
      .filter((replica) => replica.hostName === hostName)
      .map(({ generation, dirtyBlocks }) => ({
        ...{ domain: id, name, generation, hostName: ownerName },
        ...(dirtyBlocks !== undefined && { lacksBlocks: dirtyBlocks }),
      }));
  });
  return {
    ...member,
    ifItDied: domains.filter((row) => row.host === host).map((row) => lossOf(row, hostName)),
    copies,
  };
}

function lossOf({ id, name, state, replicas }: DomainRow, hostName: string): z.infer<typeof Loss> {
  const [newest] = replicas
    .filter((replica) => replica.hostName !== hostName)
    .toSorted((a, b) => b.generation - a.generation);
  const lost = { domain: id, name, state };
  if (newest === undefined) return lost;
  const { generation, dirtyBlocks, ageSeconds } = newest;
  return {
    ...{ ...lost, copyOn: newest.hostName, copyGeneration: generation },
    ...(dirtyBlocks !== undefined && { copyLacksBlocks: dirtyBlocks }),
    ...(ageSeconds !== undefined && { copyCountedSecondsAgo: ageSeconds }),
  };
}
