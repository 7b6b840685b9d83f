/** The format of a host's signed record of networks. */

import { z } from "zod";
import { PLAIN_NAME } from "../../../protocol/names.ts";
import {
  BRIDGE_NAME,
  GUEST_NAME,
  type HostRecord,
  MAC_ADDRESS,
  NAMED_HOSTS_MAX,
  NETWORK_NAME,
  NETWORKS_MAX,
  type NetworkDefinition,
} from "../../../protocol/networks/records.ts";
import { RESERVATIONS_MAX } from "../../../protocol/networks/reservations.ts";
import { isGatewaySubnet } from "../../../protocol/networks/subnets.ts";
import {
  itemIdOf,
  RECORD_SIZE_MAX,
  type Signed,
  signedJsonReader,
  signJson,
} from "../cluster/signed-json.ts";
import { encodeJson } from "../peers/request.ts";

export const RECORD_PURPOSE = "sojourn networks 1";
export const REMOVED_MAX = 128;
export const DOWN_MAX = 8;
export const SUBNETS_MAX = 8;
export const OBSTACLE_LENGTH_MAX = 300;

/** Room for the host's id, `seq` and the signature. */
const ENVELOPE_BYTES = 256;
export const MTU = { min: 68, usual: 1500, max: 65_521 };

const Host = z.string().min(1).max(64);
const Hosts = z.array(Host).max(NAMED_HOSTS_MAX);
const Id = z.string().regex(/^[0-9a-f]{32}$/);
const Words = z.string().max(OBSTACLE_LENGTH_MAX);
const Obstacle = z.object({
  reason: Words,
  remedy: Words,
  isOtherLan: z.literal(true).exactOptional(),
  isUnasked: z.literal(true).exactOptional(),
});
const Mac = z.string().regex(MAC_ADDRESS);
const Port = z.int().min(1).max(65_535);

const Guest = z.object({
  name: Words,
  mac: Mac,
  isRunning: z.boolean(),
  address: z.ipv4().exactOptional(),
  fault: Obstacle.exactOptional(),
});

const Lease = z.object({ mac: Mac, address: z.ipv4(), name: z.string().regex(GUEST_NAME).exactOptional() });

const Reservation = z.object({
  mac: Mac,
  name: Words,
  address: z.ipv4().exactOptional(),
  ports: z
    .array(z.object({ protocol: z.enum(["tcp", "udp"]), port: Port, toPort: Port }))
    .max(RESERVATIONS_MAX),
  atMs: z.int().min(0),
});

const Definition = z.object({
  name: z.string().regex(NETWORK_NAME),
  createdBy: Host,
  createdAtMs: z.int().min(0),
  hosts: Hosts.exactOptional(),
  subnet: z.string().refine(isGatewaySubnet).exactOptional(),
  libvirt: z.string().max(64).regex(PLAIN_NAME).exactOptional(),
});

const Lan = z.object({
  bridge: z.string().regex(BRIDGE_NAME),
  subnets: z.array(z.string().max(18)).max(SUBNETS_MAX),
  router: z.string().max(17).exactOptional(),
});

const Part = z
  .object({
    id: Id,
    definition: Definition,
    added: Hosts,
    isAttached: z.boolean(),
    lan: Lan.exactOptional(),
    gatewaySinceMs: z.int().min(0).exactOptional(),
    noExit: Obstacle.exactOptional(),
    obstacle: Obstacle.exactOptional(),
    domains: z.int().min(0),
    wantsLinks: z.boolean(),
    down: z.array(Host).max(DOWN_MAX),
    guests: z.array(Guest).exactOptional(),
    mtu: z.int().min(MTU.min).max(MTU.max).exactOptional(),
    router: z.ipv4().exactOptional(),
    beacon: z.ipv4().exactOptional(),
    exitFault: z.object({ reason: Words, remedy: Words, isTotal: z.boolean() }).exactOptional(),
    through: Host.exactOptional(),
    cutOff: Obstacle.exactOptional(),
    reservations: z.array(Reservation).max(RESERVATIONS_MAX).exactOptional(),
    leases: z.array(Lease).exactOptional(),
    busyPorts: z.array(z.string().max(9)).exactOptional(),
  })
  .refine(({ id, definition }) => id === networkIdOf(definition));

const Record = z.object({
  host: Host,
  seq: z.int().min(0),
  parts: z
    .array(Part)
    .max(NETWORKS_MAX)
    .refine((parts) => new Set(parts.map(({ id }) => id)).size === parts.length),
  removed: z.array(Id).max(REMOVED_MAX),
});

export type SignedRecord = Signed<HostRecord>;

export function networkIdOf(definition: NetworkDefinition): string {
  const { name, createdBy, createdAtMs, hosts, subnet, libvirt } = definition;
  return itemIdOf(encodeJson([name, createdBy, createdAtMs, hosts, subnet, libvirt]));
}

/** Shortens the longest lists of the parts until the record fits. Reservations go last: no host can find them again. */
export function fitted<Own extends Pick<HostRecord, "parts">>(own: Own): Own {
  let { parts } = own;
  const fits = (): boolean => encodeJson({ ...own, parts }).length <= RECORD_SIZE_MAX - ENVELOPE_BYTES;
  for (const lists of [
    ["leases", "guests"],
    ["reservations", "busyPorts"],
  ] as const) {
    let length = Math.max(0, ...parts.flatMap((part) => lists.map((list) => part[list]?.length ?? 0)));
    while (length > 0 && !fits()) {
      length = Math.floor(length * 0.8);
      for (const list of lists)
        parts = parts.map((part) => (part[list] ? { ...part, [list]: part[list].slice(0, length) } : part));
    }
  }
  return { ...own, parts };
}

export const signRecord = signJson<HostRecord>;
export const readRecord = signedJsonReader<HostRecord>(Record, RECORD_PURPOSE);
