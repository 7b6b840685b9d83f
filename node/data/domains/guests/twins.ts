/**
 * Twins are VM records of Sojourn that refer to the same VM of a managing program, such as libvirt. A VM that is
 * released and taken over again, or restored after a loss, gets a new id. Hosts may still have a copy under the old one.
 */

import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import type { Hypervisor } from "../../../hypervisors/hypervisor.ts";

export async function twinsOf(
  { domains }: Pick<Metadata, "domains">,
  hypervisor: Pick<Hypervisor, "manager">,
  record: Pick<DomainRecord, "id" | "hypervisor" | "config">,
): Promise<DomainRecord[]> {
  const uuid = hypervisor.manager?.uuidOf(record.config);
  if (uuid === undefined) return [];
  const others = (await domains.list()).filter(
    (other) => other.id !== record.id && other.hypervisor === record.hypervisor,
  );
  return others.filter(({ config }) => hypervisor.manager?.uuidOf(config) === uuid);
}

/** True if libvirt's VM with this copy's UUID uses other disks. Like a twin, it keeps its guest and its definition. */
export async function isReplacedByHand(
  { vbds }: Pick<Metadata, "vbds">,
  { manager }: Pick<Hypervisor, "manager">,
  { id, config }: DomainRecord,
): Promise<boolean> {
  return (await manager?.isReplaced(config, await vbds.list(id))) ?? false;
}

/** True if this VM is gone but a twin is not. The guest and its libvirt definition then belong to the twin. */
export async function yieldsToTwin(
  metadata: Pick<Metadata, "domains">,
  hypervisor: Pick<Hypervisor, "manager">,
  record: DomainRecord,
): Promise<boolean> {
  if (record.state !== "gone") return false;
  return (await twinsOf(metadata, hypervisor, record)).some(({ state }) => state !== "gone");
}
