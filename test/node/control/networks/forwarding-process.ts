/**
 * Run by `host-setup.test.ts` in a network namespace of its own: `forwarding-process FOLDER`. Turns on a gateway's
 * forwarding on a host with two LANs and a guest, and prints who reaches whom.
 */

import { execFileSync, spawnSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { keepForwarding } from "../../../../node/control/networks/host/forwarding.ts";
import { UndoScripts } from "../../../../node/control/networks/host/undo-scripts.ts";

const folder = process.argv[2]!;
const scripts = new UndoScripts(join(folder, "undo"));

/** Connects a machine to this host, at `10.0.NUMBER.2`. Its namespace ends with this process's mounts. */
function connect(name: string, number: number): void {
  const script = `touch $1; unshare --net=$1 true
    ip link add name ${name} up type veth peer name eth0 netns $1; ip address add 10.0.${number}.1/24 dev ${name}
    nsenter --net=$1 sh -ec 'ip link set eth0 up; ip address add 10.0.${number}.2/24 dev eth0; ip route add default via 10.0.${number}.1'`;
  execFileSync("sh", ["-ec", script, "sh", join(folder, name)]);
}

/** Only a ping that should be answered waits long. */
function reachesOffice(from: string, isExpected: boolean): boolean {
  const ping = ["ping", "-c1", `-W${isExpected ? 20 : 0.2}`, "10.0.1.2"];
  return spawnSync("nsenter", [`--net=${join(folder, from)}`, ...ping]).status === 0;
}

async function pass(step: string): Promise<void> {
  await keepForwarding(scripts, { isThorough: true });
  const [guestToLan, lanToLan] = [reachesOffice("guest", true), reachesOffice("shop", step === "router")];
  console.log(JSON.stringify({ step, guestToLan, lanToLan }));
}

writeFileSync("/proc/sys/net/ipv4/ip_forward", "0");
for (const [index, name] of ["office", "shop", "guest"].entries()) connect(name, index + 1);
execFileSync("ip", ["link", "set", "guest", "alias", "sojourn network 0 a"]);
writeFileSync("/proc/sys/net/ipv4/conf/guest/forwarding", "1");
await pass("gateway");
execFileSync("nft", ["flush", "ruleset"]);
await pass("flushed");
writeFileSync("/proc/sys/net/ipv4/ip_forward", "1");
await pass("router");
