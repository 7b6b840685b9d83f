/** Opens the host's side of a network card for a QEMU in a sandbox, which cannot do that itself. */

import { once } from "node:events";
import { closeSync, existsSync, openSync } from "node:fs";
import { toType } from "../../../protocol/command-text.ts";
import { startChild } from "../../system/child-process.ts";
import { descriptorCalls } from "../../system/descriptors.ts";
import { interfaceCalled, isNetworkInterface, tapMacOf } from "../../system/interfaces.ts";
import { QUICK_MS, runProgram } from "../../system/run.ts";
import { processFailed } from "../errors.ts";
import { bridgeHelper, bridgeTrouble, HELPER } from "./bridge-helper.ts";
import { netdevOf } from "./command-line.ts";
import type { Nic } from "./config.ts";

// Constants from Linux's header if_tun.h.
const TUNSETIFF = 0x4004_54ca;
const IFF_TAP = 0x0002;
const IFF_NO_PI = 0x1000;
const IFF_VNET_HDR = 0x4000;
/** `struct ifreq`: a name of at most 15 characters, then the flags. */
const IFREQ_BYTES = 40;
const NAME_BYTES = 16;

type Deps = {
  executable: string;
  /** Lets QEMU inherit the descriptor, and returns the number that it has in QEMU. */
  add(fd: number): number;
};

/**
 * Opens the host's side of a network card, and returns the value of QEMU's option `-netdev` for it, without the id.
 * Throws HYPERVISOR_PROCESS_FAILED.
 */
export async function openNetdev({ backend, mac }: Nic, { executable, add }: Deps): Promise<string> {
  switch (backend.type) {
    case "tap":
      return `tap,fd=${add(openTap(backend.interface).fd)}`;
    case "bridge": {
      const { bridge } = backend;
      if (!existsSync(`/proc/sys/net/ipv4/conf/${bridge}`)) {
        const [create, move] = [
          toType`sojourn network create ${bridge}`,
          toType`sojourn set VM --nic ${mac}=BRIDGE`,
        ];
        throw processFailed(
          `there is no bridge ${bridge} on this host; ${create} makes one, and ${move} moves the card`,
        );
      }
      const tap = isNetworkInterface(bridge) ? tapOnNetwork(bridge, mac) : tapOnBridge(bridge, executable);
      return `tap,fd=${add(await tap)}`;
    }
    case "stream": {
      const fd = descriptorCalls()!.connectTo(backend.path);
      // If nothing listens at the path, there is no connection to pass on, so let QEMU try to connect. QEMU fails as
      // well, and the guest gets a network card that seems to have no cable.
      return fd === undefined ? netdevOf(backend) : `stream,server=off,addr.type=fd,addr.str=${add(fd)}`;
    }
    case "user":
      return netdevOf(backend);
  }
}

/** Opens the tap interface as QEMU does. If there is none of that name, the kernel creates it. */
function openTap(name: string): { fd: number; name: string } {
  if (Buffer.byteLength(name) >= NAME_BYTES) throw processFailed(`the tap's name ${name} is too long`);
  const fd = openSync("/dev/net/tun", "r+");
  try {
    const request = Buffer.alloc(IFREQ_BYTES);
    request.write(name);
    request.writeUInt16LE(IFF_TAP | IFF_NO_PI | IFF_VNET_HDR, NAME_BYTES);
    descriptorCalls()!.ioctl(fd, TUNSETIFF, request);
    return { fd, name: request.toString("utf8", 0, request.indexOf(0)) };
  } catch (cause) {
    closeSync(fd);
    throw processFailed(`the tap ${name} cannot be opened: ${(cause as Error).message}`, cause);
  }
}

/** Creates a tap interface on the bridge of one of the cluster's networks. Such a bridge needs no line in bridge.conf. */
async function tapOnNetwork(bridge: string, mac: string): Promise<number> {
  const { fd, name } = openTap("tap%d");
  try {
    // A bridge takes the lowest MTU of its ports. The address tells the daemon whose tap this is.
    const settings = [
      "mtu",
      `${interfaceCalled(bridge)?.mtu}`,
      "address",
      tapMacOf(mac),
      "addrgenmode",
      "none",
    ];
    const words = ["link", "set", "dev", name, ...settings, "master", bridge, "up"];
    await runProgram("ip", words, { timeoutMs: QUICK_MS });
    return fd;
  } catch (cause) {
    closeSync(fd);
    throw processFailed(
      `the tap ${name} cannot join the bridge ${bridge}: ${(cause as Error).message}`,
      cause,
    );
  }
}

/**
 * Runs QEMU's own helper, which creates a tap interface on the bridge. The helper accepts only bridges that
 * /etc/qemu/bridge.conf allows. It sends the tap's descriptor to the socket that it inherits.
 */
async function tapOnBridge(bridge: string, executable: string): Promise<number> {
  const helper = bridgeHelper(executable);
  if (helper === undefined) throw processFailed(`this host has no ${HELPER}`);
  const { pair, receive } = descriptorCalls()!;
  const [ours, theirs] = pair();
  try {
    const child = await startChild(helper, ["--use-vnet", "--fd=3", `--br=${bridge}`], {
      stdio: ["ignore", "ignore", "pipe", theirs],
    });
    let said = "";
    child.stderr!.setEncoding("utf8").on("data", (text: string) => {
      said += text;
    });
    const [code] = await once(child, "close");
    const tap = code === 0 ? receive(ours) : undefined;
    if (tap === undefined)
      throw processFailed(
        bridgeTrouble(said, bridge) ?? `${helper} could not create a tap on ${bridge}: ${said.trim()}`,
      );
    return tap;
  } finally {
    closeSync(ours);
    closeSync(theirs);
  }
}
