/** Reads a domain of libvirt that Sojourn is to take over. libvirt goes on managing it. */

import type { CreateParams } from "../../contract/api.ts";
import { qcow2Of, refuseChains } from "../../hypervisors/libvirt/disks.ts";
import { readDomain } from "../../hypervisors/libvirt/domain-xml.ts";
import { isNoDomain, Virsh, VirshError } from "../../hypervisors/libvirt/virsh.ts";
import { nearestName } from "../../system/nearest-name.ts";
import { UsageError } from "../output.ts";

/** `name`: the domain's name in Sojourn, if the user gives it another one than libvirt. */
export async function readLibvirtDomain(
  domain: string,
  name?: string,
  virsh = new Virsh(),
): Promise<CreateParams> {
  const xml = await definitionOf(virsh, domain);
  const { uuid, name: called, memoryBytes, disks } = readDomain(xml);
  if (disks.some(({ isQcow2 }) => isQcow2)) refuseChains(await virsh.run("dumpxml", domain));
  return {
    name: name ?? called,
    hypervisor: "libvirt",
    memoryBytes,
    vbds: disks.map((disk) => ({ name: disk.name, path: disk.path })),
    config: JSON.stringify({ uuid, ...qcow2Of(disks) }),
  };
}

/** Throws a UsageError if this host has no libvirt, or if libvirt has no such domain. */
async function definitionOf(virsh: Virsh, domain: string): Promise<string> {
  try {
    return await virsh.run("dumpxml", domain, "--inactive", "--security-info");
  } catch (error) {
    if (!(error instanceof VirshError)) throw error;
    if ((error.cause as NodeJS.ErrnoException | undefined)?.code === "ENOENT")
      throw new UsageError("this host has no `virsh`; type this on the host where libvirt runs the domain");
    if (!isNoDomain(error.text)) throw error;
    const names = (await virsh.run("list", "--all", "--name")).split("\n").filter((name) => name !== "");
    const nearest = nearestName(domain, names);
    const hint = nearest === undefined ? "" : `; did you mean "${nearest}"?`;
    throw new UsageError(`libvirt has no domain "${domain}" on this host${hint}`);
  }
}
