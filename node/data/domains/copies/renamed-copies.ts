/**
 * Lets a libvirt VM's disk keep its copy on this host when it has got another name elsewhere (`renamed-disks.ts`). The
 * copy may be the operator's own file or volume.
 */

import { statSync } from "node:fs";
import { rm } from "node:fs/promises";
import { layersOf, type UsedLayer, withLayers } from "../../../../protocol/layers.ts";
import type { DomainDescription } from "../../../../protocol/messages.ts";
import { qcow2Names, withQcow2Names } from "../../../../protocol/qcow2-names.ts";
import { formerNameOf, withFirstNames } from "../../../../protocol/renamed-disks.ts";
import { isPresent } from "../../../../storage/files/missing.ts";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import { formOf, type OtherFormsHost, replaceCopies } from "./other-forms.ts";

export type Renames = {
  /** By a disk's present name: the record of its copy, which has its former name. */
  copies: ReadonlyMap<string, VbdRecord>;
  /** The other disks that have such a former name now. The copy of that name is not theirs. */
  namesakes: readonly string[];
};

/** Finds the renamed disks of an arriving VM. Leaves out those whose copy is gone, or has another form. */
export async function renamesOf(
  { metadata, hypervisor }: Pick<OtherFormsHost, "metadata" | "hypervisor">,
  domain: DomainDescription,
): Promise<Renames> {
  const copies = new Map<string, VbdRecord>();
  const known = hypervisor.manager && (await metadata.domains.get(domain.id));
  if (known === undefined) return { copies, namesakes: [] };
  for (const { name, sizeBytes } of domain.vbds) {
    const former = formerNameOf(known, domain, name) ?? name;
    const isTaken = [...copies.values()].some((copy) => copy.name === former);
    const copy = former === name || isTaken ? undefined : await metadata.vbds.get(domain.id, former);
    if (copy === undefined || !isPresent(copy.path) || formOf(known, former) !== formOf(domain, name))
      continue;
    const canGrow = copy.sizeBytes < sizeBytes && statSync(copy.path).isFile();
    if (copy.sizeBytes === sizeBytes || canGrow) copies.set(name, copy);
  }
  const namesakes = [...copies.values()]
    .map(({ name }) => name)
    .filter((former) => !copies.has(former) && domain.vbds.some(({ name }) => name === former));
  return { copies, namesakes };
}

/**
 * Gives the copies their disks' present names, before a migration overwrites them. The replica must no longer count as
 * bootable: its settings still give the guest the former names.
 */
export async function renameCopies(host: OtherFormsHost, id: string, { copies }: Renames): Promise<void> {
  const { metadata, paths } = host;
  const domain = withNewNames((await metadata.domains.get(id))!, copies);
  const next = [...copies].map(([name, copy]) => ({ ...copy, name }));
  await replaceCopies(host, next, ({ vbds, vbdsRemoved }) =>
    metadata.journal.commit({ domain, vbds: [...next, ...vbds], vbdsRemoved }),
  );
  await forgetFormerNames(paths, copies);
}

/** Deletes the logs and checksums that the copies had under their former names. */
export async function forgetFormerNames(
  paths: OtherFormsHost["paths"],
  copies: Renames["copies"],
): Promise<void> {
  for (const { domain, name } of copies.values())
    for (const file of [paths.dirtyLog(domain, name), paths.sums(domain, name)])
      await rm(file, { force: true });
}

/** Returns the replica's record with the new names. A disk whose name another has got is left out. */
function withNewNames(known: DomainRecord, copies: Renames["copies"]): DomainRecord {
  const renamed = new Map([...copies].map(([name, copy]) => [name, copy.name]));
  const namesOf = (former: string): string[] => {
    const names = [...renamed].flatMap(([name, was]) => (was === former ? [name] : []));
    return names.length > 0 || renamed.has(former) ? names : [former];
  };
  const vbds = known.vbds.flatMap((vbd) => namesOf(vbd.name).map((name) => ({ ...vbd, name })));
  const layers = layersOf(known).flatMap((layer): UsedLayer[] =>
    "file" in layer ? [layer] : namesOf(layer.disk).map((disk) => ({ ...layer, disk })),
  );
  const config = withLayers(withQcow2Names(known.config, qcow2Names(known).flatMap(namesOf)), layers);
  return { ...known, vbds, config: withFirstNames({ config, vbds }, known, renamed) };
}
