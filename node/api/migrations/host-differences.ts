/**
 * Asks another host what it lacks to run a VM, for example processor features or networks. This is done before anything
 * is copied.
 */

import type { HostAsker } from "../../control/peers/host-requests.ts";
import type { HostDifference } from "../../ipc/data-side.ts";
import type { ApiDeps } from "../deps.ts";
import { doubtNotes } from "../doubt-notes.ts";
import { askedAs, hypervisorDifferences } from "../hypervisor-differences.ts";
import { networkDifferences } from "../networks/network-outlook.ts";

/**
 * Returns a function that asks one host what it lacks to run the VM. `asked`: the answer of `peers.ask`, if the caller
 * has it already. If the host cannot be asked, the function returns only what the records of networks say.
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
  const domain = askedAs(record);
  const doubted = (await doubtNotes(deps, id)).map((text) => ({ text, isFatal: false }));
  return async (host, asked) => {
    const ofHypervisor =
      needs === undefined ? [] : hypervisorDifferences(asked ?? peers.ask(host), { domain, needs });
    return (await Promise.all([networkDifferences(deps, record, host), ofHypervisor, doubted])).flat();
  };
}
