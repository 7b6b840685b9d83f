/** Reads a libvirt VM that Sojourn is to take over. libvirt goes on managing it. */

import { toType } from "../../../protocol/command-text.ts";
import { isPlainName, nameLike } from "../../../protocol/names.ts";
import { configuredPath, defaultDataDir } from "../../config/socket-path.ts";
import type { CreateParams } from "../../contract/api.ts";
import { diskObstacles, disksOf, qcow2Of } from "../../hypervisors/libvirt/disks.ts";
import { memoryBytesOf } from "../../hypervisors/libvirt/domain-xml.ts";
import { Libvirt } from "../../hypervisors/libvirt/libvirt.ts";
import { isRefusal, LibvirtError } from "../../hypervisors/libvirt/libvirt-error.ts";
import type { DomainRef } from "../../hypervisors/libvirt/rpc-protocol.ts";
import { parseXml } from "../../hypervisors/libvirt/xml.ts";
import { nearestName } from "../../system/nearest-name.ts";
import { UsageError } from "../output.ts";

/** Reads the VM's definition from libvirt. `name`: the VM's name in Sojourn, if it differs from libvirt's. */
export async function readLibvirtDomain(
  wanted: string,
  name?: string,
  libvirt = new Libvirt(configuredPath(defaultDataDir(), "libvirt", "socketFolder")),
): Promise<CreateParams> {
  const { uuid, name: found } = await findDomain(libvirt, wanted);
  if (name !== undefined && name !== found && (await libvirt.domains()).some((other) => other.name === name))
    throw new UsageError(
      `libvirt has another VM called ${name}, so ${found} cannot get that name. To register both, type ${toType`sojourn create --from-libvirt ${found}`} and ${toType`sojourn create --from-libvirt ${name}`}`,
    );
  if (name === undefined && !isPlainName(found))
    throw new UsageError(
      `Sojourn's names begin with a letter or digit, and have only letters, digits, ".", "_" and "-". ` +
        `${toType`sojourn create ${nameLike(found)} --from-libvirt ${found.startsWith("-") ? uuid : found}`} gives the VM such a name; libvirt keeps "${found}"`,
    );
  const domain = parseXml(await libvirt.xml(uuid));
  // The daemon names the disks that are left out, and takes them over when their obstacles are gone.
  const disks = disksOf(domain).filter(({ element }) => diskObstacles(element).next().done);
  return {
    name: name ?? found,
    hypervisor: "libvirt",
    memoryBytes: memoryBytesOf(domain),
    vbds: disks.map((disk) => ({ name: disk.name, path: disk.path })),
    config: JSON.stringify({ uuid, ...qcow2Of(disks) }),
  };
}

/** Finds a VM by its ID, UUID or name, as `virsh` does. Throws a UsageError if there is no libvirt, or no such VM. */
async function findDomain(libvirt: Libvirt, text: string): Promise<DomainRef> {
  const domains = await libvirt.domains().catch((error: unknown) => {
    if (!(error instanceof LibvirtError) || isRefusal(error)) throw error;
    throw new UsageError(`${error.text}; type this on the host where libvirt runs the VM`);
  });
  const found =
    domains.find(({ id }) => id >= 0 && `${id}` === text) ??
    domains.find(({ uuid }) => uuid === text.toLowerCase()) ??
    domains.find(({ name }) => name === text);
  if (found !== undefined) return found;
  const nearest = nearestName(
    text,
    domains.map(({ name }) => name),
  );
  const hint = nearest === undefined ? "" : `; did you mean "${nearest}"?`;
  throw new UsageError(`libvirt has no VM "${text}" on this host${hint}`);
}
