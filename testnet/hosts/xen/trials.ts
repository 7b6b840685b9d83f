/**
 * `npm run testnet -- xen --try`: a throw-away guest boots from a copy while the domain runs on another host. A second one loses
 * its daemon. Neither may be heard on the network, or leave anything behind.
 */

import { randomUUID } from "node:crypto";
import { type Check, check } from "../../labs/tour/checks.ts";
import { insist, untilOnHost } from "../nested-host.ts";
import type { XenCluster } from "./xen-cluster.ts";
import { DATA_DIR, type XenHost } from "./xen-host.ts";
import type { XenRun } from "./xen-run.ts";

const WORKS = '"type":"status"';
const REMAINS = [
  ...["xl list | tail -n +3", "dmsetup ls | grep ^sojourn-"],
  `find /var/log/xen /etc/xen ${DATA_DIR}/run -name '*-trial-*' -o -name 'try-*'`,
].join("; ");

export async function tryCopy(
  cluster: XenCluster,
  run: XenRun,
  { at, say }: { at: string; say(what: string): void },
): Promise<Check[]> {
  const domain = run.guest.name;
  const owner = cluster.host(at);
  const keeper = cluster.hosts.find((host) => host !== owner)!;
  say(`${domain} is protected on ${keeper.name}`);
  await insist(say, () => owner.call("protect", { domain, host: keeper.name, everyMs: 60_000 }));
  await untilOnHost("the first point arrives", async () => {
    const copies = await owner.call("points", { domain });
    return copies.some(({ point }) => point !== undefined);
  });
  const ports = cluster.network.listenToPorts();
  say(`the copy is tried on ${keeper.name}`);
  const { hasBooted, reason } = await keeper.call("try", { id: randomUUID(), domain, expect: WORKS });
  const left = await remainsOn(keeper);
  say(`a second test boot loses its daemon on ${keeper.name}`);
  const leftByKill = await loseDaemon(cluster, keeper, domain);
  const heardOn = [...ports.values()].filter((port) => port.span() !== undefined).length;
  await owner.call("unprotect", { domain });
  return [
    check("a test boot boots", hasBooted === true, reason),
    check("a test boot leaves nothing", left === "", left),
    check("a test boot without its daemon leaves nothing", leftByKill === "", leftByKill),
    check("only the VM is heard on the network", heardOn === 1, `on ${heardOn} ports`),
  ];
}

/** Kills the daemon under a trial that works, and starts it again when the guest has ended. Returns what is left then. */
async function loseDaemon(cluster: XenCluster, host: XenHost, domain: string): Promise<string> {
  const works = Promise.withResolvers<void>();
  let shown = "";
  const onEvent = ({ text }: { text: string }): void => {
    shown += text;
    if (shown.includes(WORKS)) works.resolve();
  };
  const trial = host.call("try", { id: randomUUID(), domain }, { onEvent });
  await Promise.race([works.promise, trial]);
  await cluster.kill9(host);
  await trial.catch(() => undefined);
  // A domain whose disks do not answer stays in the list, without its name.
  await untilOnHost("the test boot ends", async () => !(await host.must("xl list")).includes("-trial-"));
  await cluster.up(host);
  // The daemon may answer before it has removed all. The marker goes last.
  await untilOnHost(
    "the daemon removes the test boot",
    async () => !(await remainsOn(host)).includes("/try-"),
  );
  return remainsOn(host);
}

async function remainsOn(host: XenHost): Promise<string> {
  return (await host.run(REMAINS)).output.trim();
}
