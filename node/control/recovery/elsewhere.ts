/**
 * `recover` on a host that has no copy of the VM: asks the VM's host to recover it. If that host does not answer, the
 * result names the hosts with a copy, because only they can run the VM again.
 */

import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { RecoverReport } from "../../contract/api.ts";
import { NodeError } from "../../errors/errors.ts";
import { HostRefusal } from "../peers/request.ts";
import { type CopiesDeps, surveyCopies } from "./copies.ts";
import { describeStates, type OlderStateDeps, olderStateOf } from "./older-state.ts";
import { restoreAdvice } from "./recover-report.ts";
import type { RecoveryAsker } from "./requests.ts";

export type ElsewhereDeps = CopiesDeps & {
  self: string;
  hostName: string;
  asker: Pick<RecoveryAsker, "ask" | "custody">;
  nameOf(host: string): string;
  isMember(host: string): boolean;
};

const TURN_TIMEOUT_MS = 30_000;

/**
 * Asks the VM's present host to recover the VM. Throws PEER_REFUSED, and NO_COPY_HERE if the user wants to adopt the VM
 * (take it over for this host).
 */
export async function recoverElsewhere(
  deps: ElsewhereDeps,
  { id, name, owner }: { id: string; name: string; owner: string },
  { isAdoption }: { isAdoption: boolean },
): Promise<RecoverReport> {
  const { hostName, asker, nameOf } = deps;
  const host = nameOf(owner);
  // Only a host with a copy can take the VM over, so the user must run the command on such a host.
  if (isAdoption) throw new NodeError("NO_COPY_HERE", { domain: name, host, copies: await copies(deps, id) });
  try {
    return await asker.ask(owner, "recover", { domain: id }, AbortSignal.timeout(TURN_TIMEOUT_MS));
  } catch (cause) {
    const reason = messageOf(cause);
    if (cause instanceof HostRefusal) throw new NodeError("PEER_REFUSED", { host, reason }, { cause });
    const found = [`${hostName}: has no data of this VM`, `${host}: does not answer (${reason})`];
    const [newest, ...older] = await copies(deps, id);
    const others = older.length === 0 ? "" : `; older ones are on ${older.join(" and ")}`;
    const advice =
      newest === undefined
        ? withoutReplica(deps, { id, name, owner })
        : `bring ${host} up. If it is certainly off, ${toType`sojourn recover ${name} --adopt --reason TEXT`} on ${newest} runs it from the replica that is there${others}`;
    return { domain: id, name, found, did: [], decision: "wait", where: host, advice };
  }
}

/**
 * Advises the user if this host had the VM, but its data folder came from a backup that does not know the VM. Throws
 * DOMAIN_UNKNOWN if this host never had it.
 */
export async function recoverLost(
  deps: ElsewhereDeps & OlderStateDeps,
  domain: string,
): Promise<RecoverReport> {
  const { hostName, nameOf } = deps;
  const older = await olderStateOf(deps, domain);
  if (older === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: domain });
  const { name } = older;
  const [newest] = await copies(deps, domain);
  const advice =
    newest === undefined
      ? `no host that answers has a replica: ${restoreAdvice(name)}`
      : `${toType`sojourn recover ${name} --adopt --reason TEXT`} on ${newest} runs it from the replica that is there`;
  const found = [`${hostName}: ${describeStates(older, nameOf)}`];
  return { domain, name, found, did: [], decision: "wait", where: hostName, advice };
}

/** Describes the remaining options when no reachable host has a replica: unreachable hosts, and a backup. */
function withoutReplica(
  deps: ElsewhereDeps,
  { id, name, owner }: { id: string; name: string; owner: string },
): string {
  const keepers = deps.copiesOf(id).filter((host) => host !== deps.self && !deps.living().includes(host));
  const awaited = [owner, ...keepers].filter(deps.isMember).map(deps.nameOf);
  const first = awaited.length === 0 ? "" : `bring ${awaited.join(" or ")} up. If that is not possible, `;
  return `no host that answers has a replica: ${first}${restoreAdvice(name)}`;
}

/**
 * Asks the live hosts for copies, and returns the names of those that have one, newest copy first. If there are none,
 * returns the hosts that timed out but have a copy according to the VM's last placement record.
 */
async function copies(deps: ElsewhereDeps, domain: string): Promise<string[]> {
  const { copies: found, silent } = await surveyCopies(deps, domain);
  const slow = silent.filter((host) => deps.living().includes(host));
  return (found.length === 0 ? slow : found.map(({ host }) => host)).map(deps.nameOf);
}
