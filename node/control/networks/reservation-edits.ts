/** Checks a user's wish for a fixed address or a forwarded port, and makes the reservation that says it. */

import { toType } from "../../../protocol/command-text.ts";
import type { ForwardedPort, NetworkView, Reservation } from "../../../protocol/networks/records.ts";
import {
  fixedLeasesOf,
  isGuestAddress,
  portText,
  RESERVATIONS_MAX,
  reservationsOf,
} from "../../../protocol/networks/reservations.ts";
import { latestLeases } from "../../../protocol/networks/roles.ts";
import { addressAt, parseSubnet } from "../../../protocol/networks/subnets.ts";
import { hindered } from "./host/programs.ts";

/** `name` is the VM's, and `host` the id of its host; undefined if the VM no longer exists. */
export type ReservationWish = {
  name: string;
  host: string | undefined;
  ip?: string;
  ports?: readonly ForwardedPort[];
};

/** Without `ip`, the VM keeps the address that it has. Throws Hindered. */
export function reserved(
  network: NetworkView,
  wish: ReservationWish,
  all: readonly NetworkView[],
): Reservation {
  const { name: networkName, subnet } = network.definition;
  const { name, ports = [] } = wish;
  if (subnet === undefined)
    throw hindered(
      "it extends a LAN, and has no gateway",
      "set fixed leases and forwarded ports in the LAN's router",
    );
  const [mac] = macsOf(network, wish);
  if (mac === undefined)
    throw hindered(
      `${name} has no card on it`,
      `${toType`sojourn set ${name} --nic ${networkName}`} adds one`,
    );
  const before = fixedLeasesOf(network).find((each) => each.mac === mac);
  // One host may be the gateway of several networks.
  for (const each of all) refuseTakenPorts(each, mac, ports);
  const merged = new Map([...(before?.ports ?? []), ...ports].map((port) => [portText(port), port]));
  const others = all.flatMap(fixedLeasesOf).filter((each) => each.mac !== mac);
  if (
    Math.max(others.length + 1, others.flatMap((each) => each.ports).length + merged.size) > RESERVATIONS_MAX
  )
    throw hindered(
      `a cluster has at most ${RESERVATIONS_MAX} fixed addresses, and as many forwarded ports`,
      "`sojourn network release NAME --vm VM` frees some",
    );
  const address = addressFor(network, mac, wish.ip ?? before?.address);
  return { mac, name, address, ports: [...merged.values()], atMs: nextTime(network) };
}

/** With `ports`, ends only their forwarding. Throws Hindered. */
export function released(network: NetworkView, wish: ReservationWish): Reservation {
  const macs = macsOf(network, wish);
  const held = reservationsOf(network).filter(({ address }) => address !== undefined);
  const before = held.find(({ mac }) => macs.includes(mac)) ?? held.find(({ name }) => name === wish.name);
  const remedy = "`sojourn network list` shows the fixed addresses and forwarded ports";
  if (before === undefined) throw hindered(`${wish.name} has no fixed address in it`, remedy);
  const atMs = nextTime(network);
  if (wish.ports === undefined) return { mac: before.mac, name: before.name, ports: [], atMs };
  const ended = wish.ports.map(portText);
  const unknown = ended.find((text) => !before.ports.map(portText).includes(text));
  if (unknown !== undefined) throw hindered(`port ${unknown} is not forwarded to ${wish.name}`, remedy);
  return { ...before, ports: before.ports.filter((port) => !ended.includes(portText(port))), atMs };
}

function refuseTakenPorts(network: NetworkView, mac: string, ports: readonly ForwardedPort[]): void {
  for (const other of fixedLeasesOf(network)) {
    const port = other.ports.map(portText).find((text) => ports.map(portText).includes(text));
    if (port === undefined || other.mac === mac) continue;
    const release = toType`sojourn network release ${network.definition.name} --vm ${other.name} --port ${port}`;
    throw hindered(`port ${port} is forwarded to ${other.name}`, `${release} frees it`);
  }
}

function addressFor(network: NetworkView, mac: string, wanted: string | undefined): string {
  const subnet = network.definition.subnet!;
  const guests = network.parts.flatMap((part) => part.guests ?? []);
  const users = [
    ...fixedLeasesOf(network),
    ...guests.filter(({ isRunning }) => isRunning),
    ...(latestLeases(network) ?? []),
  ];
  const rivalAt = (address: string) => users.find((each) => each.address === address && each.mac !== mac);
  const { size } = parseSubnet(subnet)!;
  if (wanted === undefined) {
    const present = users.flatMap((each) => (each.mac === mac ? (each.address ?? []) : []));
    const spare = Array.from({ length: users.length + 1 }, (_, index) => addressAt(subnet, index + 2));
    const free = [...present, ...spare].find((each) => isGuestAddress(each, subnet) && !rivalAt(each));
    if (free === undefined)
      throw hindered(`${subnet} has no free address`, "make a network with a larger --subnet");
    return free;
  }
  if (!isGuestAddress(wanted, subnet))
    throw hindered(
      `a VM cannot have ${wanted} in ${subnet}`,
      `name an address from ${addressAt(subnet, 2)} to ${addressAt(subnet, size - 2)}`,
    );
  const rival = rivalAt(wanted);
  if (rival !== undefined)
    throw hindered(`${rival.name ?? rival.mac} has ${wanted}`, "name another address with --ip");
  return wanted;
}

function macsOf({ parts }: NetworkView, { name, host }: ReservationWish): string[] {
  const guests = parts.find((part) => part.host === host)?.guests ?? [];
  return guests.filter((guest) => guest.name === name).map(({ mac }) => mac);
}

/** Returns a time that is later than all reservations, also those of hosts whose clocks are ahead. */
function nextTime(network: NetworkView): number {
  const next = Math.max(Date.now(), ...reservationsOf(network).map(({ atMs }) => atMs + 1));
  return Math.min(next, Number.MAX_SAFE_INTEGER);
}
