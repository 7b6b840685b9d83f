/** Asks another host what its hypervisor lacks to run a VM. */

import type { DomainRecord } from "../../storage/metadata/records.ts";
import { untilAborted } from "../../storage/queues.ts";
import type { HostAsker } from "../control/peers/host-requests.ts";
import { NEEDS_WHEN_OFF } from "../hypervisors/xen/host-comparison.ts";
import type { HostDifference, Needy } from "../ipc/data-side.ts";
import { withoutSecrets } from "./domains/without-secrets.ts";

const ANSWER_MS = 30_000;
/** `protect` waits only this long, because it also takes a host that is down. */
const REPLICA_ANSWER_MS = 10_000;

/** Asks what keeps a host from running a Xen VM as it is configured. Returns nothing if the host cannot be asked. */
export async function replicaObstacles(
  record: DomainRecord,
  ask: () => Promise<HostAsker>,
): Promise<string[]> {
  if (record.hypervisor !== "xen") return [];
  const asked = hypervisorDifferences(ask(), { domain: askedAs(record), needs: NEEDS_WHEN_OFF });
  const differences = await untilAborted(asked, AbortSignal.timeout(REPLICA_ANSWER_MS)).catch(() => []);
  return differences.map(({ text }) => text);
}

/** Returns what another host may know of the VM. */
export function askedAs(record: DomainRecord): Needy["domain"] {
  const { id, name, hypervisor, memoryBytes, vbds } = record;
  return { id, name, hypervisor, memoryBytes, config: withoutSecrets(record), vbds };
}

/** Asks what the host's hypervisor lacks. Returns nothing if the host cannot be asked. */
export async function hypervisorDifferences(
  asked: Promise<HostAsker>,
  { domain, needs }: Needy,
): Promise<readonly HostDifference[]> {
  try {
    const asker = await asked;
    const signal = AbortSignal.timeout(ANSWER_MS);
    return await asker.differences({ domain, needs }, signal);
  } catch {
    return [];
  }
}
