/** The RPC methods for the cluster's networks. */

import { z } from "zod";
import { BRIDGE_NAME, NAMED_HOSTS_MAX, NETWORK_NAME } from "../../../protocol/networks/records.ts";
import { RESERVATIONS_MAX } from "../../../protocol/networks/reservations.ts";
import { isGatewaySubnet } from "../../../protocol/networks/subnets.ts";
import { noParams, reference } from "../fields.ts";
import { method } from "../method.ts";
import { ForwardedPort, NetworkRemoved, NetworkRow } from "../schemas/networks.ts";

const NAME_RULE =
  "must begin with a letter, hold up to 15 letters, digits, '_' and '-', and be neither all nor default: it names a bridge";

const lan = z
  .string()
  .regex(BRIDGE_NAME, "must be the name of a bridge, such as br0")
  .describe("this host's bridge in the LAN")
  .exactOptional();
const hosts = z.array(reference).min(1).max(NAMED_HOSTS_MAX);
const force = z.boolean().exactOptional();
const ports = z.array(ForwardedPort).min(1).max(RESERVATIONS_MAX).exactOptional();

export const networkMethods = {
  networks: method({
    params: noParams,
    result: z.array(NetworkRow).readonly(),
    audited: false,
    http: { path: "/networks", summary: "The cluster's networks, their hosts, and this host's links" },
  }),
  /** Creates a network. With `lan`, this host bridges it to that LAN. Otherwise this host becomes its gateway. */
  "create-network": method({
    params: z.strictObject({
      network: z.string().regex(NETWORK_NAME, NAME_RULE),
      lan,
      hosts: hosts.describe("only these hosts and this one may take part").exactOptional(),
      subnet: z
        .string()
        .refine(isGatewaySubnet, "must be a private subnet from /16 to /28, such as 10.77.0.0/24")
        .describe("the addresses of a network without a LAN")
        .exactOptional(),
    }),
    result: NetworkRow,
    audited: ["network", "lan", "hosts", "subnet"],
  }),
  /** Bridges the network to this host's LAN, or admits more hosts. `force`: even if the LANs seem to differ. */
  "attach-network": method({
    params: z.strictObject({
      network: reference,
      lan,
      hosts: hosts.describe("hosts to let in").exactOptional(),
      force,
    }),
    result: NetworkRow,
    audited: ["network", "lan", "hosts", "force"],
  }),
  /** Disconnects the network from this host's LAN. `force`: even if VMs lose access to the LAN. */
  "detach-network": method({
    params: z.strictObject({ network: reference, force }),
    result: NetworkRow,
    audited: ["network", "force"],
  }),
  /** Fixes a VM's address on a network with a gateway, and forwards further ports of the gateway to it. */
  "reserve-address": method({
    params: z.strictObject({
      network: reference,
      domain: reference,
      ip: z
        .ipv4("must be an IPv4 address, such as 10.77.0.5")
        .describe("by default, the one that the VM has")
        .exactOptional(),
      ports,
    }),
    result: NetworkRow,
    audited: ["network", "ip", "ports"],
  }),
  /** Ends the forwarding of these ports. Without any, ends all of them, and the VM's fixed address. */
  "release-address": method({
    params: z.strictObject({ network: reference, domain: reference, ports }),
    result: NetworkRow,
    audited: ["network", "ports"],
  }),
  /** Tries whether this host gets a link to a tied host or the gateway of the network with this id. */
  "network-reach": method({
    params: z.strictObject({ id: reference }),
    result: z.strictObject({ problem: z.string().exactOptional() }),
    audited: false,
    isOpenToMembers: true,
  }),
  /** Removes the network from all hosts. `force`: even if VMs have a card on it. */
  "remove-network": method({
    params: z.strictObject({ network: reference, force }),
    result: NetworkRemoved,
    audited: ["network", "force"],
  }),
};
