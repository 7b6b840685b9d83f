/** Answers of the HTTP interface that differ from the results of the control API. */

import { z } from "zod";
import { DomainDetail, DomainRowState, VbdFile } from "./domains.ts";
import { MemberRow } from "./hosts.ts";
import { Count, GenerationNumber, Seconds } from "./values.ts";

/**
 * The fields of a VM that readers of the HTTP interface may see. The NBD addresses of its disks are missing, and so are
 * settings that may hold passwords.
 */
export const SeenDomain = z.strictObject({
  ...DomainDetail.omit({ config: true }).shape,
  vbdFiles: z
    .array(VbdFile.omit({ uri: true }))
    .readonly()
    .exactOptional(),
});
export type SeenDomain = z.infer<typeof SeenDomain>;

const Loss = z.strictObject({
  domain: z.string().describe("the VM's id"),
  name: z.string(),
  state: DomainRowState,
  restartsOn: z.string().describe("the host to which it fails over").exactOptional(),
  copyOn: z
    .string()
    .describe("the host with the newest replica; absent if the VM would be lost")
    .exactOptional(),
  copyGeneration: GenerationNumber.exactOptional(),
  copyLacksBlocks: Count.describe("blocks of 4 KiB written since that replica").exactOptional(),
  copyCountedSecondsAgo: Seconds.exactOptional(),
});

export const HostDetail = z.strictObject({
  ...MemberRow.shape,
  ifItDied: z
    .array(Loss)
    .readonly()
    .describe("this host's VMs, and what is left of each if the host is lost"),
  copies: z
    .array(
      z.strictObject({
        domain: z.string(),
        name: z.string(),
        generation: GenerationNumber,
        hostName: z.string().describe("the VM's host"),
        lacksBlocks: Count.describe("blocks of 4 KiB written since this replica").exactOptional(),
      }),
    )
    .readonly()
    .describe("replicas of other hosts' VMs that it keeps"),
});

export type HostDetail = z.infer<typeof HostDetail>;

export const Drain = z.strictObject({
  id: z.string(),
  state: z.enum(["running", "completed", "cancelled"]),
  startedAt: z.iso.datetime(),
  hostName: z.string().describe("the host that is emptied"),
  to: z.string().describe("the host to which all VMs go").exactOptional(),
  nearest: z.literal(true).describe("each VM goes to the host that lacks least of it").exactOptional(),
  problem: z.string().describe("why `domains` may be incomplete").exactOptional(),
  domains: z.array(
    z.strictObject({
      domain: z.string().describe("the VM's id"),
      name: z.string(),
      outcome: z.enum(["waiting", "moved", "stopped", "failed"]),
      to: z.string().describe("the host to which it goes").exactOptional(),
      migration: z.string().exactOptional(),
      reason: z
        .string()
        .describe("why it failed, and the VM runs on; otherwise, what did not go as asked")
        .exactOptional(),
    }),
  ),
});
export type Drain = z.infer<typeof Drain>;
