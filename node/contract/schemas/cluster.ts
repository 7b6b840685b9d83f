/** Schemas for changes of the cluster: hosts that join, leave or are revoked, and the events that `watch` reports. */

import { z } from "zod";
import { DomainRowState } from "./domains.ts";
import { Revocation } from "./hosts.ts";
import { Count, GenerationNumber, Seconds, Time } from "./values.ts";

/** An invitation to the cluster. `token` is shown only once, and only the host that made it stores it. */
export const Invitation = z.strictObject({
  token: z.string(),
  id: z
    .string()
    .describe("names the invitation in lists and logs; does not reveal the token")
    .exactOptional(),
  cluster: z.string(),
  host: z.string(),
  expiresAt: Time,
  uses: Count,
  isLocal: z
    .boolean()
    .describe("true if this host listens only on loopback: only hosts on this machine can use the token"),
  isUnplugged: z
    .literal(true)
    .describe("set if isLocal is true because this host has no network address now")
    .exactOptional(),
  isPrivate: z
    .literal(true)
    .describe("set if the token names only private addresses: hosts of other sites may not reach them")
    .exactOptional(),
  relays: z
    .array(z.string())
    .readonly()
    .describe("if this host is behind NAT: names of the members through which the new host reaches it")
    .exactOptional(),
});
export type Invitation = z.infer<typeof Invitation>;

/** An open invitation as it is listed, without its secret. */
export const InvitationRow = z.strictObject({
  id: z.string(),
  madeAt: Time.describe("absent, like madeBy, if an earlier version made the invitation").exactOptional(),
  madeBy: z.string().exactOptional(),
  expiresAt: Time,
  usesLeft: Count,
  isAdmin: z.literal(true).describe("it was made with --admin").exactOptional(),
});
export type InvitationRow = z.infer<typeof InvitationRow>;

/** The result on the host that has just joined a cluster. */
export const Joined = z.strictObject({
  cluster: z.string(),
  host: z.string(),
  hostName: z.string(),
  members: Count.describe("their number, with this host"),
});
export type Joined = z.infer<typeof Joined>;

export const Left = z.strictObject({
  host: z.string(),
  hostName: z.string(),
  domains: Count,
  notes: z.array(z.string()).readonly().describe("the networks that depend on this host").exactOptional(),
});

export const Revoked = z.strictObject({
  replicas: z
    .array(
      z.strictObject({
        domain: z.string(),
        name: z.string(),
        hostName: z.string().describe("the VM's host"),
        from: z.string().describe("the revoked host"),
        to: z.string().describe("the replica's new host").exactOptional(),
        obstacle: z.string().describe("why it has none").exactOptional(),
      }),
    )
    .readonly()
    .describe("only from the command: the VMs whose replicas the host has kept")
    .exactOptional(),
  earlier: Revocation.describe("only if the host was revoked already").exactOptional(),
  host: z.string(),
  hostName: z.string(),
  members: Count,
  domains: z
    .array(
      z.strictObject({
        name: z.string(),
        hostName: z.string().describe("the host that has the VM").exactOptional(),
        copies: z.array(z.string()).readonly(),
      }),
    )
    .readonly()
    .describe(
      "the VMs of the revoked host and of the excluded ones, each with the other hosts that have a replica",
    ),
  excluded: z
    .array(z.string())
    .readonly()
    .describe("names of the hosts that are no members any more because it had admitted them")
    .exactOptional(),
  wasExcluded: z
    .boolean()
    .describe("the cluster had excluded this host, so the other hosts may not hear of the revocation")
    .exactOptional(),
});

/** A host that the revoked host admitted, directly or indirectly. `withAdmitted` revokes it too. */
export const AdmittedRow = z.strictObject({
  host: z.string(),
  hostName: z.string(),
  byName: z.string().describe("the member that admitted it"),
  heardAt: Time.describe(
    "when the answering host heard of the admission; absent if it did not note it",
  ).exactOptional(),
});
export type AdmittedRow = z.infer<typeof AdmittedRow>;

/** Describes the operator key that the cluster trusts. Only this key can admit and revoke hosts. */
export const OperatorReport = z.strictObject({
  cluster: z.string(),
  key: z.string().describe("the public key; absent while this host follows none").exactOptional(),
  waiting: z.array(AdmittedRow).readonly().describe("admitted by a member, and not allowed by the operator"),
  unaware: z.array(z.string()).readonly().describe("always empty"),
});
export type OperatorReport = z.infer<typeof OperatorReport>;

export const Rotation = z.strictObject({
  epoch: Count,
  othersEndAt: Time.describe("when the cluster's older secrets stop being accepted"),
});
export type Rotation = z.infer<typeof Rotation>;

/** A change in the cluster that `watch` reports. */
export const WatchEvent = z.discriminatedUnion("kind", [
  z.strictObject({
    kind: z.literal("member"),
    at: Time,
    host: z.string(),
    hostName: z.string(),
    from: z.string().exactOptional(),
    to: z.string().exactOptional(),
  }),
  z.strictObject({
    kind: z.literal("domain"),
    at: Time,
    domain: z.string(),
    name: z.string().exactOptional(),
    host: z.string().describe("the VM's host; absent when the VM is gone").exactOptional(),
    hostName: z.string().exactOptional(),
    generation: GenerationNumber.exactOptional(),
    state: DomainRowState.exactOptional(),
    conflict: z
      .array(z.string())
      .readonly()
      .describe("names of the other hosts that claim the VM")
      .exactOptional(),
  }),
  z.strictObject({
    kind: z.literal("migration"),
    at: Time,
    domain: z.string(),
    name: z.string(),
    fromName: z.string(),
    toName: z.string(),
    state: z.string().describe("running, completed, failed, cancelled or undecided"),
    phase: z.string().describe("while it runs: waiting, pre-copy, post-copy …").exactOptional(),
    leftSeconds: Seconds.describe("until the destination has every block").exactOptional(),
  }),
]);
export type WatchEvent = z.infer<typeof WatchEvent>;
