/** Finds the VMs that libvirt or Xen has on this host, and that Sojourn does not know. */

import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import { untilAborted } from "../../../../storage/queues.ts";
import type { Inventory } from "../../../contract/schemas/hosts.ts";
import type { Hypervisor } from "../../../hypervisors/hypervisor.ts";

/** A hypervisor that hangs must not make the whole data process seem to hang. */
const ANSWER_MS = 2_000;

export async function unlessSilent<T>(answer: Promise<T> | undefined): Promise<T | undefined> {
  return answer && untilAborted(answer, AbortSignal.timeout(ANSWER_MS)).catch(() => undefined);
}

/** Leaves out the VMs of a hypervisor that does not answer. */
export async function unregisteredVms(
  { domains }: Pick<Metadata, "domains">,
  hypervisors: Iterable<Pick<Hypervisor, "kind" | "manager" | "liveImport">>,
): Promise<Inventory["unregistered"]> {
  const ofKind = async ({
    kind,
    manager,
    liveImport,
  }: Pick<Hypervisor, "kind" | "manager" | "liveImport">) => {
    const vms = (await unlessSilent((manager ?? liveImport)?.listVms())) ?? [];
    if (vms.length === 0) return [];
    const records = (await domains.list()).filter(
      ({ hypervisor, state }) => hypervisor === kind && state !== "gone",
    );
    const known = new Set(records.map(({ id, config }) => manager?.uuidOf(config) ?? id));
    return vms
      .filter(({ uuid }) => !known.has(uuid))
      .map(({ name, uuid }) => ({ hypervisor: kind, name, uuid }));
  };
  const all = (await Promise.all([...hypervisors].map(ofKind))).flat();
  return all.sort((a, b) => (a.name < b.name ? -1 : 1));
}
