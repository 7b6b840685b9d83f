/** Schemas of the cluster's hosts, and of this host's daemon. */

import { z } from "zod";
import { HostLabelFields } from "./labels.ts";
import { Bytes, Count, Milliseconds, Seconds, Seen, Time } from "./values.ts";

export const HostInfo = z.strictObject({
  host: z.string(),
  hostName: z.string(),
  version: z.string(),
  protocolVersion: z.int(),
  pid: z.int(),
  startedAt: Time,
  dataDir: z.string(),
  cluster: z.string().describe("the id of this host's cluster; absent while it has none").exactOptional(),
  addresses: z.array(z.string()).readonly().describe("the addresses at which other hosts dial this one"),
  hypervisors: z.array(z.string()).readonly(),
  domains: Count,
  migrationsAtOnceMax: Count.describe(
    "at most this many migrations that this host works on at a time; further ones wait for their turn",
  ).exactOptional(),
});
export type HostInfo = z.infer<typeof HostInfo>;

/** The facts about a host that only the host itself has. */
export const Inventory = z.strictObject({
  freeMemoryBytes: Bytes.describe("the memory that is free for guests, if that is known").exactOptional(),
  unregistered: z
    .array(z.strictObject({ hypervisor: z.string(), name: z.string(), uuid: z.string() }))
    .readonly()
    .describe("libvirt's VMs and Xen's running guests that Sojourn does not know"),
});
export type Inventory = z.infer<typeof Inventory>;

/** The member that revoked a host, and why. */
export const Revocation = z.strictObject({ byName: z.string(), reason: z.string() });
export type Revocation = z.infer<typeof Revocation>;

/** How the answering host reaches another one. */
export const Way = z.strictObject({
  kind: z
    .enum(["direct", "punched", "relayed", "none"])
    .describe("punched: direct, through holes in the routers' NAT; relayed: a third member copies the bytes"),
  says: z.string().describe("the same in words"),
  relayName: z.string().exactOptional(),
  bytesPerSecondMax: Bytes.describe(
    "the relay's limit for all disk data together; only in plans",
  ).exactOptional(),
});
export type Way = z.infer<typeof Way>;

export const HostRow = z.strictObject({
  host: z.string(),
  hostName: z.string(),
  self: z.boolean(),
  state: z
    .enum(["alive", "suspect", "dead", "left", "unknown", "revoked"])
    .describe("unknown: a listed member that this host never heard of; revoked: no longer a member"),
  addresses: z.array(z.string()).readonly(),
  domains: Count.exactOptional(),
  freeBytes: Bytes.describe("the free space where the disks of arriving VMs go").exactOptional(),
  freeMemoryBytes: Bytes.describe("only from `hosts`: the memory that is free for guests").exactOptional(),
  roundTripMs: Milliseconds.exactOptional(),
  way: Way.describe("absent if the host is not alive, or was not dialled yet").exactOptional(),
  ...HostLabelFields.shape,
  ...Seen,
});
export type HostRow = z.infer<typeof HostRow>;

export const MemberRow = z.strictObject({
  ...HostRow.shape,
  stateSeconds: Seconds.describe("how long the host has been in this state").exactOptional(),
  incarnation: Count.describe(
    "a number that rises whenever the host publishes something new about itself",
  ).exactOptional(),
  accusers: z
    .array(z.string())
    .readonly()
    .describe("names of the hosts that report this one as suspect or dead")
    .exactOptional(),
  conflicts: z
    .array(z.string())
    .readonly()
    .describe("names of VMs that both this host and another one claim to own")
    .exactOptional(),
  unlisted: Count.describe("how many of its VMs are missing in the answering host's lists").exactOptional(),
  isTwice: z
    .boolean()
    .describe("true when two daemons run with this host's key, on copies of one data folder")
    .exactOptional(),
  twinAddresses: z
    .array(z.string())
    .readonly()
    .describe("with isTwice: an address of each of the two daemons, as far as they are known")
    .exactOptional(),
  revoked: Revocation.describe(
    "for state revoked: the member that revoked it, and the reason",
  ).exactOptional(),
});
export type MemberRow = z.infer<typeof MemberRow>;

/** How well one host receives the messages of the others, according to that host itself. */
export const HostHears = z.strictObject({
  host: z.string(),
  hostName: z.string(),
  silence: z.string().describe("why it did not answer; hears is empty then").exactOptional(),
  hears: z
    .array(
      z.strictObject({
        host: z.string(),
        hostName: z.string(),
        status: z.enum(["alive", "suspect", "dead", "left"]),
        roundTripMs: Milliseconds.exactOptional(),
        heardSecondsAgo: Seconds.describe(
          "absent if it knows that host only by way of others",
        ).exactOptional(),
      }),
    )
    .readonly(),
});
export type HostHears = z.infer<typeof HostHears>;
