/** Chooses a QEMU machine for a new VM that the other hosts support, too. Otherwise it could not move to them. */

import type { CreateParams } from "../../contract/api.ts";
import { aborted } from "../cluster/host-map.ts";
import type { ApiDeps } from "../deps.ts";

const ANSWER_MS = 3_000;
/** At most this many hosts are asked. */
const ASKED_MAX = 64;
/** An earlier version refuses a VM whose settings have a balloon. */
const BALLOON_SINCE = "0.7.0";

type Deps = Pick<ApiDeps, "peers" | "membership" | "versions" | "data">;

/**
 * Returns a new VM's settings. For QEMU, adds a machine type and a balloon, as far as the other hosts support them.
 * `note` tells the user of hosts whose types are not known.
 */
export async function settingsOfNew(
  deps: Deps,
  { hypervisor, config }: Pick<CreateParams, "hypervisor" | "config">,
  note: (text: string) => void,
): Promise<string> {
  if (hypervisor !== "qemu") return config;
  const [settings, mayHaveBalloon] = await Promise.all([
    withCommonMachine(deps, config, note),
    deps.versions.allRun(BALLOON_SINCE),
  ]);
  return mayHaveBalloon ? deps.data().domains.withBalloon(settings) : settings;
}

async function withCommonMachine(deps: Deps, config: string, note: (text: string) => void): Promise<string> {
  const here = await deps.data().domains.machines(config);
  if (here.length === 0) return config;
  const answers = await machinesElsewhere(deps);
  const silent = answers
    .filter(({ machines }) => machines === undefined)
    .map(({ host }) => deps.peers.nameOf(host));
  if (silent.length > 0)
    note(
      `the machine type was chosen without an answer from ${silent.join(", ")}: an older QEMU there may not be able to run this VM`,
    );
  return deps
    .data()
    .domains.withMachine(config, { here, elsewhere: answers.map(({ machines = [] }) => machines) });
}

/**
 * Asks the living hosts for their machine types. `machines` is absent for a host that does not answer in time, and for
 * a version that lacks this RPC method.
 */
function machinesElsewhere({
  peers,
  membership,
}: Pick<ApiDeps, "peers" | "membership">): Promise<{ host: string; machines?: readonly string[] }[]> {
  const signal = AbortSignal.timeout(ANSWER_MS);
  const alive = membership.views().filter(({ status }) => status === "alive");
  return Promise.all(
    alive.slice(0, ASKED_MAX).map(async ({ host }) => {
      try {
        const asker = await Promise.race([peers.ask(host), aborted(signal)]);
        return { host, machines: await asker.ask("machines", {}, signal) };
      } catch {
        return { host };
      }
    }),
  );
}
