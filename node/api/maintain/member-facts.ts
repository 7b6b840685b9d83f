/** Looks at this host, for the objections to its own maintenance and to that of other hosts. */

import { migrationsWhere } from "../../../storage/metadata/journal-queries.ts";
import type { Objection } from "../../contract/api.ts";
import { dependingOn } from "../../contract/network-dependence.ts";
import type { ApiDeps } from "../deps.ts";
import { reportsOf } from "../domains/domain-reports.ts";
import { domainRow } from "../domains/domain-rows.ts";
import { withRestart } from "../failover/failover-rows.ts";
import { hostNameOf } from "../names.ts";
import { networkRows } from "../networks/network-rows.ts";
import { onlyRelayTo } from "../ways/single-relays.ts";
import { named } from "../words.ts";
import type { MemberFacts, OwnVm } from "./objections.ts";

const ACCEPT = "add --accept-outage";

export async function ownVms(deps: ApiDeps): Promise<OwnVm[]> {
  const own = (await deps.metadata.domains.list()).filter(({ owner }) => owner === deps.self);
  return (await reportsOf(deps, own)).map((seen) => withRestart(deps, domainRow(deps, seen)));
}

/** A VM in an unknown state counts as running. */
export function isOn({ state }: OwnVm): boolean {
  return state !== "shutoff" && state !== "crashed" && state !== "gone";
}

export async function memberFacts(deps: ApiDeps): Promise<MemberFacts> {
  const { self, maintain, failover } = deps;
  const onlyRelays = new Map<string, string>();
  const findRelay = async (host: string): Promise<void> => {
    const relay = await onlyRelayTo(deps, host);
    if (relay !== undefined) onlyRelays.set(host, relay);
  };
  await Promise.all(maintain.link.others().map(findRelay));
  return {
    self,
    onlyRelays,
    vms: await ownVms(deps),
    restoring: await namesOf(deps, (await deps.data().status.transfers()).restored),
    nameOf: (host) => hostNameOf(deps, host),
    unfitness: async ({ id }, host) => {
      await failover.askPromises(id);
      const promise = failover.look(id)?.promises.get(host) ?? { waitsMs: 0 };
      if ("obstacle" in promise) return `${hostNameOf(deps, host)} would not take over: ${promise.obstacle}`;
      return promise.waitsMs > 0
        ? `${hostNameOf(deps, host)} has just booted, and takes no VM over yet`
        : undefined;
    },
  };
}

/** Returns the networks, and the guests outside Sojourn, that would go down with this host. */
export async function ownOutages(deps: ApiDeps, vms: readonly OwnVm[]): Promise<Objection[]> {
  const networks = dependingOn(networkRows(deps), deps.self).map(({ network, says, remedy }) => ({
    risk: `network ${network}`,
    says,
    remedy: remedy === undefined ? ACCEPT : `${remedy}, or ${ACCEPT}`,
  }));
  const guests = (await foreignGuests(deps, vms.filter(isOn))).map((guest) => ({
    risk: `guest ${guest}`,
    says: `${guest} runs on ${deps.hostName} outside Sojourn, and would go down with it`,
    remedy: `shut it down, register it with \`sojourn create\`, or ${ACCEPT}`,
  }));
  return [...networks, ...guests].map((outage) => ({ verdict: "outage", ...outage }));
}

/** A VM's guest may have another name than the VM, so their numbers decide. After the drain, every guest is foreign. */
async function foreignGuests({ maintain, metadata }: ApiDeps, running: readonly OwnVm[]): Promise<string[]> {
  const guests = await maintain.runningGuests();
  const records = await Promise.all(running.map(({ id }) => metadata.domains.get(id)));
  if (guests.length <= records.filter((record) => record?.hypervisor !== "wasm").length) return [];
  return guests.filter((guest) => !running.some(({ name }) => name === guest));
}

/** Returns the work that needs this host to stay up. After a handover, post-copy still needs the source. */
export async function unfinishedWork(deps: ApiDeps): Promise<Objection[]> {
  const { restored, read } = await deps.data().status.transfers();
  const moving = (await migrationsWhere(deps.metadata, "needsHost")).map(({ domain }) => domain);
  const objections: Objection[] = [];
  for (const [work, ids] of [
    ["a migration", moving],
    ["a restore", restored],
    ["a backup, export or test boot", read],
  ] as const) {
    if (ids.length > 0)
      objections.push({ verdict: "wait", says: `${work} of ${named(await namesOf(deps, ids))} is not over` });
  }
  return objections;
}

function namesOf({ metadata }: ApiDeps, ids: readonly string[]): Promise<string[]> {
  return Promise.all([...new Set(ids)].map(async (id) => (await metadata.domains.get(id))?.name ?? id));
}
