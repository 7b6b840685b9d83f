/** Chooses the hosts for a VM's replicas: for `protect --auto`, and in place of a host that is emptied. */

import type { Api, PlannedMove } from "../../contract/api.ts";
import type { ApiDeps } from "../deps.ts";
import { groupsOf } from "../labels/ruled-migrations.ts";
import { domainHere, hostCalled, hostNameOf } from "../names.ts";
import { moveOf } from "./drain-plan.ts";
import { chooseHosts } from "./host-choice.ts";
import { type HostOffer, type Offered, Offers } from "./offers.ts";

/**
 * Keeps a host that gets the VM's recovery points already, so that a repeated command adds no replica. Chooses one more
 * if a replica's host is no longer a member.
 */
export async function replicaHost(deps: ApiDeps, query: string): Promise<PlannedMove> {
  const id = await domainHere(deps, query);
  const hosts = await deps.data().replication.replicaHosts(id);
  const [host] = hosts;
  if (host === undefined || !hosts.every((each) => deps.membership.isMember(each)))
    return newHost(deps, id, hosts);
  const { name = query } = (await deps.metadata.domains.get(id)) ?? {};
  const to = { host, hostName: hostNameOf(deps, host) };
  return { domain: id, name, to, why: "it has the replica already", bytes: 0, readBytes: 0, notes: [] };
}

/** Arranges that a migration to `to` puts none of the VM's replicas onto this host, if another host can keep them. */
export async function divertReplicas(
  deps: ApiDeps,
  { domain, generation, to }: Api["divert-replicas"]["params"],
): Promise<Api["divert-replicas"]["result"]> {
  const { replication } = deps.data();
  const id = await domainHere(deps, domain, generation);
  const destination = hostCalled(deps, to).host;
  const scheduled = await replication.replicaHosts(id);
  const taken = [destination, ...scheduled];
  // When one schedule is diverted, another one may take its place on this host.
  for (const _ of scheduled) {
    const host = await replication.scheduleComingHere(id, destination);
    if (host === undefined) break;
    const { to: chosen, obstacle = "" } = await newHost(deps, id, taken);
    if (chosen === undefined) return { obstacle };
    await replication.choose(id, { host, chosen: chosen.host, home: destination });
    taken.push(chosen.host);
  }
  return {};
}

/** Chooses a host that could run the VM, preferably at another site. */
async function newHost(deps: ApiDeps, id: string, without: readonly string[]): Promise<PlannedMove> {
  const { labels, metadata, placements, self } = deps;
  const offers = new Offers(deps);
  const vm = await offers.describe(id, { isToMove: false });
  const { site } = labels.ofHost(self).labels;
  const schedules = (await metadata.replications.list()).filter(
    ({ domain, everyMs }) => everyMs !== undefined && placements.view(domain)?.claim.host === self,
  );
  const kept = Map.groupBy(schedules, ({ host }) => host);
  const hosts = (await offers.destinations())
    .filter(({ host }) => !without.includes(host))
    .map((host) => ({ ...host, replicaCount: kept.get(host.host)?.length ?? 0 }));
  const choices = await chooseHosts<Offered, HostOffer>(
    {
      hosts,
      groups: groupsOf(deps),
      labelsOf: (host) => labels.ofHost(host),
      isPreferred: (host) => site !== undefined && (labels.ofHost(host).labels.site ?? site) !== site,
      ask: (offered, host) => offers.ask(offered, host),
    },
    [vm],
  );
  return moveOf(vm, choices.get(vm.id)!);
}
