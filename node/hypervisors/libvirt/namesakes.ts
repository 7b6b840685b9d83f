/**
 * Keeps an arriving VM from replacing another VM in this host's libvirt. Two VMs have the same name and UUID if one XML
 * file was defined on two hosts. libvirt would treat the arrival as an edit, and both would share one TPM state. So an
 * existing definition counts as the arriving VM's only if it uses that VM's disks on this host.
 */

import { toType } from "../../../protocol/command-text.ts";
import { badSpec } from "../errors.ts";
import { disksOf } from "./disks.ts";
import type { LibvirtDomain } from "./domain-xml.ts";
import type { Libvirt } from "./libvirt.ts";
import { unlessRefused } from "./libvirt-error.ts";
import { parseXml, textAt } from "./xml.ts";

/**
 * Throws HYPERVISOR_BAD_SPEC if libvirt has another VM with this one's name or UUID. `oldDisks`: the disks that the VM has
 * left on this host; undefined if it has left none.
 */
export async function refuseNamesakes(
  libvirt: Libvirt,
  { name, uuid }: Pick<LibvirtDomain, "name" | "uuid">,
  oldDisks: readonly string[] | undefined,
): Promise<void> {
  for (const { uuid: its, name: called } of await libvirt.domains()) {
    if (called === name && its !== uuid)
      throw badSpec("name", `libvirt has another domain ${name} on this host, ${its}`);
    if (called !== name && its === uuid)
      throw badSpec("name", `libvirt's domain ${called} on this host has its UUID, ${uuid}`);
    if (its === uuid) await refuseOtherDefinition(libvirt, uuid, oldDisks);
  }
}

/** Throws HYPERVISOR_BAD_SPEC if libvirt has a VM with this UUID that uses none of `disks`. */
export async function refuseOtherDefinition(
  libvirt: Libvirt,
  uuid: string,
  disks: readonly string[] | undefined,
): Promise<void> {
  const xml = await unlessRefused(libvirt.xml(uuid, { isInactive: true }), "noDomain");
  if (xml === undefined) return;
  const domain = parseXml(xml);
  const paths = disksOf(domain).map(({ path }) => path);
  const isDiskless = disks?.length === 0 && paths.length === 0;
  if (isDiskless || paths.some((path) => disks?.includes(path))) return;
  const name = textAt(domain, "name");
  const other = `libvirt on this host has another VM ${name} with its UUID (disks: ${paths.join(", ") || "none"})`;
  const remedy = `if that VM is not needed, ${toType`virsh undefine ${name} --nvram`} on this host removes it`;
  throw badSpec("name", `${other}; ${remedy}`);
}
