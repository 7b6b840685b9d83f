/**
 * Asks another host what it lacks to run a VM, for example processor features or networks. This is done before anything
 * is copied.
 */

import { layersOf, withoutFileLayers } from "../../../protocol/layers.ts";
import type { HostAsker } from "../../control/peers/host-requests.ts";
import type { HostDifference, Needy } from "../../ipc/data-side.ts";
import type { ApiDeps } from "../deps.ts";
import { withoutSecrets } from "../domains/without-secrets.ts";
import { networkDifferences } from "../networks/network-outlook.ts";

const ANSWER_MS = 30_000;

/**
 * Returns a function that asks one host what it lacks to run the VM. `asked`: the answer of `peers.ask`, if the caller
 * has it already. If the host cannot be asked, because it is away or runs an earlier version, the function returns
 * only what the records of networks say.
 */
export async function differencesOf(
  deps: ApiDeps,
  id: string,
  forceCpu = false,
): Promise<(host: string, asked?: Promise<HostAsker>) => Promise<readonly HostDifference[]>> {
  const { data, metadata, peers } = deps;
  const needs = await data()
    .migrations.needs(id, forceCpu)
    .catch(() => undefined);
  const record = await metadata.domains.get(id);
  if (record === undefined) return async () => [];
  const { name, hypervisor, memoryBytes, vbds } = record;
  const config = withoutSecrets(record);
  const domain = { id, name, hypervisor, memoryBytes, config, vbds };
  return async (host, asked) => {
    const ofHypervisor =
      needs === undefined ? [] : hypervisorDifferences(asked ?? peers.ask(host), { domain, needs });
    return (await Promise.all([networkDifferences(deps, record, host), ofHypervisor])).flat();
  };
}

/** Asks what the host's hypervisor lacks. Returns nothing if the host cannot be asked. */
export async function hypervisorDifferences(
  asked: Promise<HostAsker>,
  { domain, needs }: Needy,
): Promise<readonly HostDifference[]> {
  try {
    const asker = await asked;
    const signal = AbortSignal.timeout(ANSWER_MS);
    return await asker.differences({ domain, needs }, signal).catch((error: unknown) => {
      if (layersOf(domain).length === 0) throw error;
      // A host of an earlier version gets the VM without the layers of its CDs and kernels.
      return asker.differences({ domain: withoutFileLayers(domain), needs }, signal);
    });
  } catch {
    return [];
  }
}
