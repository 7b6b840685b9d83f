/** Chooses the target of a restore: an existing local VM, a replacement for a lost or removed VM, or a clone. */

import { toType } from "../../../protocol/command-text.ts";
import { isSameLineage } from "../../../protocol/lineage.ts";
import { isPlainName } from "../../../protocol/names.ts";
import { type Copy, describeCopy } from "../../control/recovery/copies.ts";
import { NodeError } from "../../errors/errors.ts";
import type { RestoredState, RestoreTarget } from "../../ipc/restore-side.ts";
import type { ApiDeps } from "../deps.ts";
import { joinFirst, revokeFirst } from "../failover/lost-hosts.ts";
import { domainHere, hostNameOf } from "../names.ts";

/** A VM of the cluster. `host` is its owner, and is absent if no member owns the VM. */
type KnownVm = { id: string; name: string; host?: string };

/** `warnings`: warnings for the user. `losses`: newer states of the lost VM that the restored VM lacks. */
export type ChosenTarget = { target: RestoreTarget; name: string; warnings: string[]; losses?: string[] };

/** Throws RESTORE_REFUSED, DOMAIN_EXISTS, DOMAIN_ELSEWHERE. */
export async function targetOf(
  deps: ApiDeps,
  { domain: query, as }: { domain: string; as?: string },
  state: RestoredState,
): Promise<ChosenTarget> {
  await deps.recovery.knowPlacements();
  const known = await knownVms(deps);
  const relatives = known.filter(({ id }) => isSameLineage(id, state.domain));
  const isName = known.some(({ name }) => name === query);
  const called = relatives.filter(({ id, name }) => (isName ? name === query : id.startsWith(query)));
  const meant = [...called, ...known.filter(({ id, name }) => name === query || id === query)];
  const isOfBackup =
    called.length > 0 ||
    [state.name, state.domain].includes(query) ||
    meant.some(({ name }) => name === state.name);
  const name = as ?? meant[0]?.name ?? state.name;
  if (!isOfBackup) refuseOther(query, state);
  const owned = meant.filter(({ host }) => host !== undefined);
  if (as === undefined && owned.length > 0)
    return existingVm(deps, owned.find(({ host }) => host === deps.self) ?? owned[0]!, { state, relatives });
  if (!isPlainName(name)) refuseOther(query, state);

  const namesakes = known.filter((vm) => vm.name === name);
  const keepsName = name === state.name || relatives.some((vm) => vm.name === name);
  if (keepsName && [...relatives, ...namesakes].every(({ host }) => host === undefined))
    return successor(deps, { name, lost: [...new Set([...relatives, ...namesakes])] }, state);
  if (namesakes.length > 0) throw new NodeError("DOMAIN_EXISTS", { name, domain: namesakes[0]!.id });
  // An earlier version may have restored the original under an unrelated id.
  const isClone = relatives.length > 0 || known.some((vm) => vm.name === state.name);
  return {
    target: { name, isClone },
    name,
    warnings: [`${name} is a VM of its own, so its backups need another folder`],
  };
}

/**
 * Frees the name of the lost VM for its successor. Call this just before the commit. Throws RESTORE_REFUSED if a host
 * has adopted or restored the VM since the restore was planned, or the cluster has excluded this host since.
 */
export async function makeWayFor(deps: ApiDeps, name: string, state: RestoredState): Promise<void> {
  refuseExcluded(deps, name);
  const lost = (await knownVms(deps)).filter((vm) => vm.name === name || isSameLineage(vm.id, state.domain));
  const owner = lost.find(({ host }) => host !== undefined)?.host;
  if (owner !== undefined) {
    const reason = `the VM has come back on ${hostNameOf(deps, owner)} meanwhile`;
    throw new NodeError("RESTORE_REFUSED", {
      domain: name,
      reason,
      remedy: `${toType`sojourn show ${name}`} shows its state`,
    });
  }
  for (const { id } of lost) {
    await deps.data().recovery.retire(id);
    // Older hosts do not know that a restored VM replaces the lost one, so tell them that the name is free.
    deps.placements.giveUp(id);
  }
}

async function knownVms({ metadata, placements, membership, self }: ApiDeps): Promise<KnownVm[]> {
  const vmOf = (id: string, name: string, host: string): KnownVm => ({
    id,
    name,
    ...(membership.isMember(host) && { host }),
  });
  const vms = new Map(
    placements.views().map(({ claim }) => [claim.domain, vmOf(claim.domain, claim.name, claim.host)]),
  );
  // The journal decides which VMs this host has. If it is from a backup, it lacks some that this host has published.
  for (const { id, name, host } of vms.values())
    if (host === self && !membership.isTwice(self)) vms.set(id, { id, name });
  for (const { id, name, owner, state, generation } of await metadata.domains.list()) {
    const isNewer = owner === self || generation > (placements.view(id)?.claim.generation ?? 0);
    if (state !== "gone" && isNewer) vms.set(id, vmOf(id, name, owner));
  }
  return [...vms.values()];
}

async function existingVm(
  deps: ApiDeps,
  { id, name, host }: KnownVm,
  { state, relatives }: { state: RestoredState; relatives: readonly KnownVm[] },
): Promise<ChosenTarget> {
  if (host !== deps.self && deps.membership.statusOf(host!) !== "alive") {
    refuseExcluded(deps, name);
    throw new NodeError("RESTORE_REFUSED", { domain: name, ...revokeFirst(hostNameOf(deps, host!)) });
  }
  const target = { domain: await domainHere(deps, id) };
  if (isSameLineage(id, state.domain)) return { target, name, warnings: [] };
  if (name !== state.name) refuseOther(name, state);
  // This VM would get the MAC addresses of the original, which may run too.
  const original = relatives.find((vm) => vm.host !== undefined);
  if (original !== undefined)
    throw new NodeError("RESTORE_REFUSED", {
      domain: name,
      reason: `the backup is of another VM, which is now ${original.name} on ${hostNameOf(deps, original.host!)}`,
      remedy: `${toType`sojourn restore ${original.name === name ? original.id : original.name} --from FOLDER`} restores that VM; --as NAME makes a new VM of the backup`,
    });
  return { target, name, warnings: [`the backup is of another VM that was called ${name}, ${state.domain}`] };
}

async function successor(
  deps: ApiDeps,
  { name, lost }: { name: string; lost: readonly KnownVm[] },
  state: RestoredState,
): Promise<ChosenTarget> {
  refuseExcluded(deps, name);
  const warnings: string[] = [];
  const losses: string[] = [];
  // A host that has joined after the revocation does not know the lost VM, but other hosts may have replicas of it.
  for (const id of lost.length === 0 ? [state.domain] : lost.map((vm) => vm.id)) {
    const former = deps.placements.view(id)?.claim.hostName;
    if (former !== undefined)
      warnings.push(
        `it takes the place of the VM that was on ${former}, with its MAC addresses; that one must stay off`,
      );
    const { copies, silent } = await deps.recovery.copies(id);
    for (const host of silent)
      warnings.push(`${hostNameOf(deps, host)} does not answer, and its replica may be newer than this`);
    for (const copy of copies.filter((each) => isNewer(each, id, state))) {
      const host = hostNameOf(deps, copy.host);
      const replica = `the newer replica on ${host}, ${describeCopy(copy)}`;
      const adopt = toType`sojourn recover ${name} --adopt --reason TEXT`;
      if (lost.length === 0) warnings.push(`it lacks the writes in ${replica}, which stays as it is`);
      else losses.push(`the writes in ${replica}; ${adopt} on ${host} runs that instead`);
    }
  }
  return { target: { name, isClone: false, isSuccessor: true }, name, warnings, losses };
}

/** Whether a copy of the VM `id` may have later writes than the restored state. */
function isNewer({ generation, point }: Copy, id: string, state: RestoredState): boolean {
  if (typeof point === "object") return point.atMs > state.atMs;
  if (id !== state.domain) return true;
  // A migration left this copy behind, so it has all writes of its generation.
  return generation >= (state.generation ?? 0) && state.point !== `${generation}.end`;
}

function refuseExcluded({ recovery, dataDir }: ApiDeps, domain: string): void {
  if (recovery.isExcluded()) throw new NodeError("RESTORE_REFUSED", { domain, ...joinFirst(dataDir) });
}

function refuseOther(domain: string, { name }: RestoredState): never {
  const remedy = `${toType`sojourn restore ${name} --from FOLDER`} restores that VM; --as gives it another name`;
  throw new NodeError("RESTORE_REFUSED", { domain, reason: `the backup is of another VM, ${name}`, remedy });
}
