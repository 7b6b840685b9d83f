/** Runs a gateway's dnsmasq, which answers DHCP and DNS, and reads and seeds its leases. */

import { readFileSync, writeFileSync } from "node:fs";
import { isIPv4 } from "node:net";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { quietly } from "../../../../protocol/errors.ts";
import { GUEST_NAME, type Lease, MAC_ADDRESS } from "../../../../protocol/networks/records.ts";
import { type FixedLease, isGuestAddress } from "../../../../protocol/networks/reservations.ts";
import { addressAt, parseSubnet } from "../../../../protocol/networks/subnets.ts";
import { dnsPortRemedy } from "../../../contract/network-words.ts";
import { Hindered, runTool } from "./programs.ts";

/** `folder`: where dnsmasq keeps its files. `inherited`: the leases that earlier gateways have given. */
export type Dhcp = {
  id: string;
  name: string;
  subnet: string;
  folder: string;
  fixed: readonly FixedLease[];
  inherited: readonly Lease[];
};

type Files = Pick<Dhcp, "folder" | "id">;

const LEASE_SECONDS = 3600;
const END_POLL_MS = 10;
const END_POLLS_MAX = 200;

/** Starts dnsmasq, or replaces one that has other fixed leases. `isNew`: this host takes over. Throws Hindered. */
export async function keepDnsmasq(dhcp: Dhcp, { isNew }: { isNew: boolean }): Promise<void> {
  const args = argumentsOf(dhcp);
  if (runningOf(dhcp)?.line.endsWith(`\0${args.join("\0")}\0`)) return;
  await endDnsmasq(dhcp);
  if (isNew) seedLeases(dhcp);
  await runTool("dnsmasq", args).catch((cause: Hindered) => {
    if (!cause.message.includes("Address already in use")) throw cause;
    const reason =
      "another DNS or DHCP server, such as the host's own dnsmasq, listens on all of its addresses";
    throw new Hindered({ reason, remedy: dnsPortRemedy(dhcp.name) }, { cause });
  });
}

/** Ends dnsmasq, and waits until its ports are free. */
export async function endDnsmasq(files: Files): Promise<void> {
  const pid = runningOf(files)?.pid;
  if (pid === undefined) return;
  quietly(() => process.kill(pid));
  const isAlive = (): boolean =>
    /\) [^ZX]/.test(quietly(() => readFileSync(`/proc/${pid}/stat`, "latin1")) ?? "");
  for (let left = END_POLLS_MAX; left > 0 && isAlive(); left--) await pause(END_POLL_MS);
}

/** Returns the leases that dnsmasq has given, without their times: a renewal must not change this host's record. */
export function leasesOf(files: Files): Lease[] {
  const lines = quietly(() => readFileSync(dnsmasqFile(files, "leases"), "latin1").split("\n")) ?? [];
  return lines
    .flatMap((line): Lease[] => {
      const [, mac = "", address = "", name = ""] = line.split(" ");
      return MAC_ADDRESS.test(mac) && isIPv4(address)
        ? [{ mac, address, ...(GUEST_NAME.test(name) && { name }) }]
        : [];
    })
    .sort((a, b) => (a.address < b.address ? -1 : 1));
}

export function dnsmasqFile({ folder, id }: Files, ending: "pid" | "leases"): string {
  return join(folder, `dnsmasq-${id}.${ending}`);
}

/** With the earlier leases, the guests' names resolve at once, and no address is given twice. */
function seedLeases(dhcp: Dhcp): void {
  const until = Math.floor(Date.now() / 1000) + LEASE_SECONDS;
  const lines = dhcp.inherited
    .filter(({ address }) => isGuestAddress(address, dhcp.subnet))
    .map(({ mac, address, name = "*" }) => [address, `${until} ${mac} ${address} ${name} *\n`] as const);
  if (lines.length > 0) writeFileSync(dnsmasqFile(dhcp, "leases"), [...new Map(lines).values()].join(""));
}

function argumentsOf(dhcp: Dhcp): string[] {
  const { name, subnet, fixed } = dhcp;
  const { size } = parseSubnet(subnet)!;
  // The first sixteenth of the addresses stays free for guests with a fixed one.
  const range = [Math.max(2, size / 16), size - 2].map((offset) => addressAt(subnet, offset));
  return [
    ...["--conf-file=/dev/null", "--no-hosts", "--bind-interfaces", "--except-interface=lo"],
    `--interface=${name}`,
    `--dhcp-range=${range.join(",")},${LEASE_SECONDS / 3600}h`,
    `--dhcp-lease-max=${size}`,
    // A gateway that has taken over may lack leases. With this option it confirms the addresses that the guests have.
    "--dhcp-authoritative",
    ...fixed.map(({ mac, address }) => `--dhcp-host=${mac},${address}`).sort(),
    `--dhcp-leasefile=${dnsmasqFile(dhcp, "leases")}`,
    `--pid-file=${dnsmasqFile(dhcp, "pid")}`,
  ];
}

function runningOf(files: Files): { pid: number; line: string } | undefined {
  const pidFile = dnsmasqFile(files, "pid");
  return quietly(() => {
    const pid = Number(readFileSync(pidFile, "utf8"));
    const line = readFileSync(`/proc/${pid}/cmdline`, "utf8");
    return line.includes(pidFile) ? { pid, line } : undefined;
  });
}
