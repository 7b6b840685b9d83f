/**
 * Asks another host what it lacks to run a VM, for example processor features or networks. This is done before anything
 * is copied.
 */

import { layersOf, withoutFileLayers } from "../../../protocol/layers.ts";
import type { HostAsker } from "../../control/peers/host-requests.ts";
import type { HostDifference } from "../../ipc/data-side.ts";
import type { ApiDeps } from "../deps.ts";
import { withoutSecrets } from "../domains/without-secrets.ts";

const ANSWER_MS = 30_000;

/**
 * Returns a function that asks one host what it lacks to run the VM. `asked`: the answer of `peers.ask`, if the caller
 * has it already. If the host cannot be asked, because it is away or runs an earlier version, the function returns an
 * empty list.
 */
export async function differencesOf(
  { data, metadata, peers }: Pick<ApiDeps, "data" | "metadata" | "peers">,
  id: string,
): Promise<(host: string, asked?: Promise<HostAsker>) => Promise<readonly HostDifference[]>> {
  const needs = await data()
    .migrations.needs(id)
    .catch(() => undefined);
  const record = await metadata.domains.get(id);
  if (needs === undefined || record === undefined) return async () => [];
  const { name, hypervisor, memoryBytes, vbds } = record;
  const config = withoutSecrets(record);
  return async (host, asked = peers.ask(host)) => {
    try {
      const asker = await asked;
      const domain = { id, name, hypervisor, memoryBytes, config, vbds };
      const signal = AbortSignal.timeout(ANSWER_MS);
      return await asker.differences({ domain, needs }, signal).catch((error: unknown) => {
        if (layersOf(domain).length === 0) throw error;
        // A host of an earlier version gets the VM without the layers of its CDs and kernels.
        return asker.differences({ domain: withoutFileLayers(domain), needs }, signal);
      });
    } catch {
      return [];
    }
  };
}
