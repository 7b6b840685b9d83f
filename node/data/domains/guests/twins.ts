/**
 * Twins are VM records of Sojourn that refer to the same VM of a managing program, such as libvirt. A VM that is
 * released and taken over again, or restored after a loss, gets a new id. Hosts may still have a copy under the old one.
 */

import { nodeOfPath } from "../../../../storage/files/file-identity.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import type { Hypervisor } from "../../../hypervisors/hypervisor.ts";

export async function twinsOf(
  { domains }: Pick<Metadata, "domains">,
  hypervisor: Pick<Hypervisor, "manager">,
  record: DomainRecord,
): Promise<DomainRecord[]> {
  const uuid = hypervisor.manager?.uuidOf(record.config);
  if (uuid === undefined) return [];
  const others = (await domains.list()).filter(
    (other) => other.id !== record.id && other.hypervisor === record.hypervisor,
  );
  return others.filter(({ config }) => hypervisor.manager?.uuidOf(config) === uuid);
}

/** Returns the paths of the VM's files that one of its twins has too, under any name. */
export async function sharedFiles(
  { vbds }: Pick<Metadata, "vbds">,
  { id }: DomainRecord,
  twins: readonly DomainRecord[],
): Promise<string[]> {
  const twinVbds = (await Promise.all(twins.map((twin) => vbds.list(twin.id)))).flat();
  const nodes = new Set(twinVbds.map(({ path }) => nodeOfPath(path)));
  return (await vbds.list(id)).map(({ path }) => path).filter((path) => nodes.has(nodeOfPath(path)));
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
