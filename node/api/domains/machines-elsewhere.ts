/** Chooses a QEMU machine type for a new domain that the other hosts support, too. Otherwise it could not move to them. */

import type { CreateParams } from "../../contract/api.ts";
import { aborted } from "../cluster/host-map.ts";
import type { ApiParts } from "../parts.ts";

const ANSWER_MS = 3_000;
/** At most this many hosts are asked. */
const ASKED_MAX = 64;

/** Returns a new domain's settings. For QEMU, adds a machine type that the other hosts support, too. */
export async function settingsOfNew(
  parts: Pick<ApiParts, "peers" | "membership" | "data">,
  { hypervisor, config }: Pick<CreateParams, "hypervisor" | "config">,
): Promise<string> {
  if (hypervisor !== "qemu") return config;
  const here = await parts.data().domains.machines(config);
  if (here.length === 0) return config;
  return parts.data().domains.withMachine(config, { here, elsewhere: await machinesElsewhere(parts) });
}

/**
 * Asks the living hosts for their machine types. The list is empty for a host that does not answer in time. It is also
 * empty for an earlier version, which refuses the question and uses QEMU's default machine.
 */
function machinesElsewhere({
  peers,
  membership,
}: Pick<ApiParts, "peers" | "membership">): Promise<(readonly string[])[]> {
  const signal = AbortSignal.timeout(ANSWER_MS);
  const alive = membership.views().filter(({ status }) => status === "alive");
  return Promise.all(
    alive.slice(0, ASKED_MAX).map(async ({ host }) => {
      try {
        const asker = await Promise.race([peers.ask(host), aborted(signal)]);
        return await asker.machines(signal);
      } catch {
        return [];
      }
    }),
  );
}
