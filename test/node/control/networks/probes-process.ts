/** Run by `host-setup.test.ts` in a network namespace. Breaks a LAN in several ways, and prints what the probes find. */

import { setTimeout as pause } from "node:timers/promises";
import { ExitWatch } from "../../../../node/control/networks/probes/exit-watch.ts";
import { PathWatch } from "../../../../node/control/networks/probes/path-watch.ts";
import { machine, sh, tell } from "./in-namespace.ts";
import { lan, OFFICE, viewOf } from "./parts.ts";

const MAC = "52:54:00:00:00:07";
const guests = [{ name: "web", mac: MAC, isRunning: true }];
// One bridge plays both roles: the LAN's at the tied host `a`, and the network's at the far host `b`.
const network = viewOf({ ...OFFICE, name: "br0" }, { a: { lan, beacon: "10.1.0.1" }, b: { guests } });
const exit = new ExitWatch(undefined);
const link = { network: network.id, peer: "a", state: "up", sinceMs: 0, isPeerTied: true } as const;
const path = new PathWatch({ links: () => [link], nameOf: (host) => host });

/** The kernel answers ARP across a veth before `send` returns, so ticks need no time between them. */
async function after(step: string, script: string): Promise<void> {
  sh(script);
  for (let tick = 0; tick < 12; tick++) {
    exit.look(network.parts[0]!, network, true);
    path.look(network.parts[1]!, network);
    exit.tick();
    path.tick();
    await pause(0);
  }
  const { beacon, exitFault } = exit.findings;
  tell({
    step,
    beacon,
    fault: exitFault?.reason,
    isTotal: exitFault?.isTotal,
    relinks: path.takeDeadUplink(),
    far: path.findings.through ?? path.findings.cutOff?.reason,
  });
}

const pc = machine("cable", "10.1.0.99/24");
const reached = "until ping -c1 -W0.2 10.1.0.99; do :; done";
sh(`${pc} sh -c 'echo 1 >/proc/sys/net/ipv6/conf/eth0/disable_ipv6; ip link set eth0 address ${MAC}'
  ip link add br0 up type bridge; ip link set cable master br0
  ip address add 10.1.0.11/24 dev br0; ip route add default via 10.1.0.1`);
await after("well", `${pc} ip address add 10.1.0.1/24 dev eth0; ${reached}`);
await after("router off", `${pc} ip address del 10.1.0.1/24 dev eth0`);
await after("switch dead", `${pc} ip address flush dev eth0`);
await after("cable pulled", `${pc} ip link set eth0 down`);
await after("cable off the bridge", `${pc} ip link set eth0 up; ip link set cable nomaster`);
await after(
  "mended",
  `ip link set cable master br0; for last in 99 1; do ${pc} ip address add 10.1.0.$last/24 dev eth0; done; ${reached}`,
);
tell({ address: path.addressOf(MAC) });
