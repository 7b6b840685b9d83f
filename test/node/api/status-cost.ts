/** Measures the CPU time of `status` on a host that knows 1000 hosts and 10,000 domains. Run it on an idle machine. */

import { median } from "../../../testnet/harness/figures/statistics.ts";
import { GossipHosts } from "../control/peers/gossip-hosts.ts";
import { crowdHandlers, USER_CALL } from "./crowd.ts";

/** The first rounds also count the threads that compile the code. */
const WARM_UP_ROUNDS = 5;
const ROUNDS = 15;

const all = new GossipHosts();
const handlers = await crowdHandlers(all, { hosts: 1000, domainsEach: 10 });
const cpuMs: number[] = [];
for (let round = 0; round < WARM_UP_ROUNDS + ROUNDS; round++) {
  const before = process.cpuUsage();
  await handlers.status({}, USER_CALL);
  const { user, system } = process.cpuUsage(before);
  if (round >= WARM_UP_ROUNDS) cpuMs.push(Math.round((user + system) / 1000));
}
await all.stop();
console.log(
  `status: median ${median(cpuMs)} ms of CPU time, from ${Math.min(...cpuMs)} to ${Math.max(...cpuMs)} ms`,
);
