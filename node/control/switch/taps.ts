/** Makes the tap of a new link, as a port of its network's bridge. This needs root, which the switch process is not. */

import { randomBytes } from "node:crypto";
import { close, constants, openSync, writeFileSync } from "node:fs";
import { quietly } from "../../../protocol/errors.ts";
import { descriptorCalls } from "../../system/descriptors.ts";
import { QUICK_MS, runProgram } from "../../system/run.ts";

const TUNSETIFF = 0x400454ca;
const TUNSETOFFLOAD = 0x400454d0;
const TUNSETCARRIER = 0x400454e2;
/** IFF_TAP, IFF_NO_PI and IFF_VNET_HDR. */
const TAP_FLAGS = 0x0002 | 0x1000 | 0x4000;
/**
 * TUN_F_CSUM, TUN_F_TSO4 and TUN_F_TSO6: the tap takes TCP's frames of up to 64 KiB as they are, without checksums. The
 * last kernel on their way cuts them up.
 */
const OFFLOADS = 1 | 2 | 4;
const IFREQ_BYTES = 40;
const IFREQ_FLAGS_OFFSET = 16;

/** The part of `ip -json -details link show` that is used here. */
type Shown = { mtu: number; linkinfo?: { info_kind?: string; info_data?: { vlan_filtering?: number } } };

/** Returns the tap's descriptor. The tap has no carrier yet, and exists until the last copy of the descriptor is closed. */
export async function makeTap(bridge: string): Promise<number> {
  const [{ mtu, linkinfo }] = JSON.parse(await run("ip", `-json -details link show dev ${bridge}`)) as [
    Shown,
  ];
  if (linkinfo?.info_kind !== "bridge") throw new Error(`${bridge} is not a bridge`);
  const name = `sj-${randomBytes(4).toString("hex")}`;
  const fd = openSync("/dev/net/tun", constants.O_RDWR | constants.O_NONBLOCK);
  try {
    attach(fd, name);
    withoutIpv6(name);
    // A bridge takes the lowest address and the lowest MTU of its ports. This port must change neither.
    const address = `fe:ff:${[...randomBytes(4)].map((byte) => byte.toString(16)).join(":")}`;
    await run("ip", `link set dev ${name} address ${address} mtu ${mtu}`);
    await plugLinkTap(name, { bridge, filtersVlans: linkinfo.info_data?.vlan_filtering === 1 });
    return fd;
  } catch (error) {
    closeTap(fd);
    throw error;
  }
}

/** Makes a link's tap a port of the bridge. The tap is down until it is isolated, or it could close a loop. */
export async function plugLinkTap(
  name: string,
  { bridge, filtersVlans }: { bridge: string; filtersVlans: boolean },
): Promise<void> {
  await run("ip", `link set dev ${name} down master ${bridge}`);
  // `isolated`: no frame goes from link to link. `mcast_router`: IPv6 finds a guest at once after it has moved,
  // although the bridge has not seen it join its multicast groups on this port.
  await run("ip", `link set dev ${name} type bridge_slave isolated on mcast_router 2`);
  if (filtersVlans) await run("bridge", `vlan add dev ${name} vid 2-4094`);
  await run("ip", `link set dev ${name} up`);
}

/** Closes the descriptor in another thread, because deleting an interface takes tens of milliseconds. */
export function closeTap(fd: number): void {
  close(fd, () => undefined);
}

function attach(fd: number, name: string): void {
  const calls = descriptorCalls();
  if (calls === undefined) throw new Error("the library for system calls does not load on this machine");
  const request = Buffer.alloc(IFREQ_BYTES);
  request.write(name);
  request.writeUInt16LE(TAP_FLAGS, IFREQ_FLAGS_OFFSET);
  calls.ioctl(fd, TUNSETIFF, request);
  calls.ioctl(fd, TUNSETOFFLOAD, OFFLOADS);
  calls.ioctl(fd, TUNSETCARRIER, Buffer.alloc(4));
}

/** Keeps this host from sending frames of its own through the tap. */
function withoutIpv6(name: string): void {
  // The kernel has no IPv6, or a container may not change this. The few frames do no harm.
  quietly(() => writeFileSync(`/proc/sys/net/ipv6/conf/${name}/disable_ipv6`, "1"));
}

/** No word of `line` has a blank, because the name of an interface cannot have one. */
function run(program: string, line: string): Promise<string> {
  const options = { timeoutMs: QUICK_MS, closesDescriptors: true };
  return runProgram(program, line.split(" "), options).catch(({ message }: Error) => {
    throw new Error(`${program} ${line}: ${message}`);
  });
}
