/** For `revoke`: gives the replicas that a revoked host has kept new places, as `protect --auto` does. */

import { setTimeout as pause } from "node:timers/promises";
import { toType } from "../../protocol/command-text.ts";
import type { Api, DomainRow } from "../contract/api.ts";
import type { ControlClient } from "../contract/client.ts";
import { NodeError } from "../errors/errors.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";

export type NewReplica = NonNullable<Api["revoke"]["result"]["replicas"]>[number];

/** How long the VM's host may take to hear of the revocation. */
const HEARD_WITHIN_MS = 10_000;
const POLL_MS = 250;

/** `list` waits only briefly for other hosts' schedules. If one seems to be missing, `status` waits longer for them. */
export async function listWithSchedules(client: ControlClient): Promise<readonly DomainRow[]> {
  const rows = await client.call("list", {});
  const lacksSchedule = ({ state, protection, replicas }: DomainRow): boolean =>
    state !== "unknown" && protection === undefined && replicas.some(({ kind }) => kind === "replica");
  if (!rows.some(lacksSchedule)) return rows;
  await client.call("status", {});
  return client.call("list", {});
}

/** Never rejects. */
export async function placeAnew(client: ControlClient, vm: DomainRow, from: string): Promise<NewReplica> {
  const { id: domain, name, hostName } = vm;
  try {
    const { hostName: to } = await newHostOf(client, vm);
    await client.call("protect", { domain, host: to, amends: true });
    return { domain, name, hostName, from, to };
  } catch (error) {
    return { domain, name, hostName, from, obstacle: nodeErrorOf(error).message };
  }
}

/** Until the VM's host has heard of the revocation, it chooses a host that has a replica already. */
async function newHostOf(
  client: ControlClient,
  { id, hostName, protection = [] }: DomainRow,
): Promise<{ hostName: string }> {
  for (
    const deadline = performance.now() + HEARD_WITHIN_MS;
    performance.now() < deadline;
    await pause(POLL_MS)
  ) {
    const { to } = await client.call("choose-host", { domain: id, purpose: "replica" });
    if (protection.every(({ host }) => host !== to.host)) return to;
  }
  throw new NodeError("USAGE", { reason: `${hostName} has not heard of the revocation yet` });
}

export function formatNewReplica({ name, hostName, from, to, obstacle }: NewReplica): string {
  if (to !== undefined) return `${name} is now replicated to ${to} instead of ${from}.`;
  const remedy = `${toType`sojourn protect ${name} --auto`} on ${hostName} chooses a new host`;
  return `${name} has lost its replica on ${from}, and has no new one: ${obstacle}. ${remedy}.`;
}
