/** Asks this host's libvirt whether it would define a VM, before a migration, a replica or a restore depends on that. */

import { badSpec } from "../errors.ts";
import { parseLibvirtConfig } from "./config.ts";
import type { EarlierStays } from "./earlier-stays.ts";
import { withNvram } from "./firmware.ts";
import { forThisHost } from "./host-parts.ts";
import type { Libvirt } from "./libvirt.ts";
import { isRefusal, type LibvirtError } from "./libvirt-error.ts";
import { forVersion } from "./older-libvirt.ts";
import { withoutVolumes } from "./volumes.ts";

type Host = { libvirt: Libvirt; stays: EarlierStays; root?: string | undefined };

/** The last definition that each libvirt has accepted, by UUID. Each try leaves a line in libvirt's log. */
const accepted = new WeakMap<Libvirt, Map<string, string>>();

/** Throws HYPERVISOR_BAD_SPEC with libvirt's reason if it refuses the definition in the VM's settings. */
export async function refuseUndefinable({ libvirt, stays, root }: Host, config: string): Promise<void> {
  const { uuid, definition } = parseLibvirtConfig(config);
  if (definition === "") return;
  const here = forThisHost(definition, { own: stays.definitionOf(uuid), root });
  const version = await libvirt.version();
  const xml = withoutVolumes(withNvram(forVersion(here, version), "/nonexistent"));
  // libvirt can be replaced under a running daemon.
  const question = JSON.stringify([version, xml]);
  const known = accepted.get(libvirt) ?? new Map<string, string>();
  if (known.get(uuid) === question) return;
  await libvirt.tryDefinition(xml).catch((error: unknown) => {
    if (!isRefusal(error)) throw error;
    throw badSpec(
      "config",
      `this host's libvirt refuses the VM's definition: ${(error as LibvirtError).text.replace(/\.$/, "")}. Change that with \`virsh edit\` where the VM is, or update libvirt here`,
    );
  });
  accepted.set(libvirt, known.set(uuid, question));
}
