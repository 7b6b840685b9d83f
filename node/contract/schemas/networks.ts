/** Schemas of the cluster's networks. */

import { z } from "zod";
import { Bytes, Count } from "./values.ts";

/** One host's role and state in a network, as it last published them. */
export const NetworkHost = z.strictObject({
  host: z.string(),
  hostName: z.string(),
  role: z
    .enum(["tied", "gateway", "bridge", "none"])
    .describe(
      "tied: joined to the LAN; bridge: it reaches the outside through another host; none: it lacks the network",
    ),
  isAlive: z.boolean().describe("its daemon answers, or the link to it is up"),
  lan: z.string().describe("its bridge in the LAN").exactOptional(),
  domains: Count.describe("its VMs that have a card on the network"),
  problem: z.string().describe("why it lacks the network, its tie, or cannot be the gateway").exactOptional(),
  remedy: z.string().exactOptional(),
  mtu: Count.describe("of its bridge").exactOptional(),
  fault: z
    .strictObject({
      says: z.string(),
      remedy: z.string(),
      isCutOff: z.boolean().describe("false: only the router is silent"),
    })
    .describe("what the probes have found on the way from its bridge to the LAN or the outside")
    .exactOptional(),
  linksDown: z
    .array(z.string())
    .readonly()
    .describe("the hosts to which its links have been down for some time"),
});
export type NetworkHost = z.infer<typeof NetworkHost>;

/** The tunnel that carries a network's frames between this host and another one. */
export const NetworkLink = z.strictObject({
  host: z.string(),
  hostName: z.string(),
  state: z
    .enum(["up", "standby", "down"])
    .describe("standby: connected, but another tied host carries the frames"),
  way: z.enum(["direct", "punched", "relayed"]).exactOptional(),
  relayedBy: z.string().exactOptional(),
  roundTripMs: z.number().exactOptional(),
  reason: z.string().describe("why the link is down").exactOptional(),
});
export type NetworkLink = z.infer<typeof NetworkLink>;

const Port = z.int().min(1).max(65_535);

export const ForwardedPort = z.strictObject({
  protocol: z.enum(["tcp", "udp"]),
  port: Port.describe("on the gateway's host"),
  toPort: Port.describe("on the VM"),
});
export type ForwardedPort = z.infer<typeof ForwardedPort>;

const ShownPort = ForwardedPort.extend({
  isBusy: z.literal(true).describe("not forwarded, because the gateway's host uses the port").exactOptional(),
});

/** A VM's fixed address on a network with a gateway. */
export const FixedAddress = z.strictObject({
  name: z.string().describe("of the VM"),
  mac: z.string(),
  address: z.string(),
  ports: z.array(ShownPort).readonly(),
});
export type FixedAddress = z.infer<typeof FixedAddress>;

const card = {
  mac: z.string(),
  address: z.string().describe("the IPv4 address that the guest was last seen to use").exactOptional(),
  problem: z.string().describe("why the running guest is cut off").exactOptional(),
  remedy: z.string().exactOptional(),
};

/** A card on a network, as the network's row shows it. */
export const NetworkGuest = z.strictObject({
  name: z.string().describe("of the VM"),
  host: z.string(),
  hostName: z.string(),
  isRunning: z.boolean(),
  ...card,
});
export type NetworkGuest = z.infer<typeof NetworkGuest>;

/** A card on a network, as the VM's row shows it. */
export const DomainCard = z.strictObject({
  network: z.string(),
  ...card,
  fixedAddress: z.string().exactOptional(),
  ports: z.array(ShownPort).readonly().exactOptional(),
});
export type DomainCard = z.infer<typeof DomainCard>;

/** A relay's monthly limit. */
export const RelayQuota = z.strictObject({
  hostName: z.string(),
  monthBytes: Bytes.describe("relayed in this calendar month (UTC)"),
  bytesMax: Bytes,
  diskBytesMax: Bytes.describe("where migrations and replication stop; the rest is for the networks' frames"),
});
export type RelayQuota = z.infer<typeof RelayQuota>;

export const NetworkRow = z.strictObject({
  id: z.string(),
  name: z.string().describe("also the name of its bridge on every host"),
  subnet: z
    .string()
    .describe("the addresses that the gateway hands out; absent if it extends a LAN")
    .exactOptional(),
  libvirt: z.string().describe("the libvirt network that follows its guests").exactOptional(),
  isLimited: z.boolean().describe("only the listed hosts may take part"),
  domains: Count,
  hosts: z.array(NetworkHost).readonly(),
  links: z.array(NetworkLink).readonly(),
  guests: z.array(NetworkGuest).readonly().exactOptional(),
  fixed: z.array(FixedAddress).readonly().exactOptional(),
});
export type NetworkRow = z.infer<typeof NetworkRow>;

export const NetworkRemoved = z.strictObject({
  name: z.string(),
  pending: z
    .array(z.string())
    .readonly()
    .describe("hosts that did not answer; they remove it when they are back"),
});
export type NetworkRemoved = z.infer<typeof NetworkRemoved>;

/** What a migration would mean for one of the VM's networks. */
export const PlanNetwork = z.strictObject({
  network: z.string(),
  keepsAddress: z.boolean(),
  through: z.string().describe("the host through which its traffic would leave the network").exactOptional(),
  detourMs: z.number().describe("what that adds to each round trip").exactOptional(),
  says: z.string(),
});
export type PlanNetwork = z.infer<typeof PlanNetwork>;
