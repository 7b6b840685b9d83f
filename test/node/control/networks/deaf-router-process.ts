/** Run by `host-setup.test.ts` in a network namespace. Watches a router that answers ARP requests, but no probes. */

import { setTimeout as pause } from "node:timers/promises";
import { ExitWatch } from "../../../../node/control/networks/probes/exit-watch.ts";
import { machine, sh, tell } from "./in-namespace.ts";
import { lan, OFFICE, viewOf } from "./parts.ts";

const router = machine("cable", "10.1.0.1/24");
sh(`${router} nft 'add table arp t; add chain arp t c { type filter hook input priority 0; }'
  ${router} nft add rule arp t c arp saddr ip 0.0.0.0 drop
  ip link add br0 up type bridge; ip link set cable master br0
  ip address add 10.1.0.11/24 dev br0; ip route add default via 10.1.0.1`);

// In the second round, the router has replaced one that answered probes.
for (const published of [{}, { router: "10.1.0.1" }]) {
  const network = viewOf(OFFICE, { a: { lan, ...published } });
  const exit = new ExitWatch(network.parts[0]);
  for (let tick = 0; tick < 12; tick++) {
    exit.look(network.parts[0]!, network, true);
    exit.tick();
    // The kernel asks for the router while a probe waits for its answer.
    if (tick === 0) sh("ip neighbour flush dev br0; until ping -c1 -W0.2 10.1.0.1; do :; done");
    await pause(0);
  }
  tell(exit.findings);
  exit.close();
}
