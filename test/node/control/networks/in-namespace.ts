/** Helpers for the programs that `host-setup.test.ts` runs in a network namespace: `PROGRAM FOLDER`. */

import { execFileSync } from "node:child_process";
import { join } from "node:path";
import { HostSetup } from "../../../../node/control/networks/host/host-setup.ts";
import { NO_LOG } from "../../../../node/system/log.ts";

const folder = process.argv[2]!;

export function sh(script: string): string {
  return execFileSync("sh", ["-ec", script], { encoding: "utf8" }).trim();
}

/** Makes a machine whose `eth0` is wired to this host's interface `name`. Returns the words that run a command there. */
export function machine(name: string, address: string): string {
  const file = join(folder, name);
  const there = `nsenter --net=${file}`;
  sh(`touch ${file}; unshare --net=${file} true; ip link add name ${name} up type veth peer name eth0 netns ${file}
    ${there} sh -ec 'ip link set lo up; ip link set eth0 up; ip address add ${address} dev eth0'`);
  return there;
}

/** Returns the setup of a daemon that has just started. */
export function newSetup(): HostSetup {
  return new HostSetup({
    self: "a",
    dataDir: folder,
    folder,
    libvirtSockets: folder,
    ownPorts: [4701],
    log: NO_LOG,
  });
}

export function tell(facts: object): void {
  console.log(JSON.stringify(facts));
}
