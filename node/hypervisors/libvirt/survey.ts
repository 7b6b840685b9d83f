/** Reads a VM from libvirt before it moves, and checks the settings of one that arrives. */

import { toType } from "../../../protocol/command-text.ts";
import { badSpec, immovable } from "../errors.ts";
import { type DomainSpec, type DomainStatus, isOff } from "../hypervisor.ts";
import { type LibvirtConfig, parseLibvirtConfig } from "./config.ts";
import { qcow2Of, refuseOtherFormats } from "./disks.ts";
import { forgottenGuest } from "./domain-state.ts";
import { readDomain } from "./domain-xml.ts";
import type { EarlierStays } from "./earlier-stays.ts";
import { type Elsewhere, hasHook, hookPlaces } from "./elsewhere.ts";
import type { FirmwareStates } from "./firmware-state.ts";
import { forOtherHosts } from "./host-parts.ts";
import type { Libvirt } from "./libvirt.ts";
import { isNoDomain, LibvirtError } from "./libvirt-error.ts";
import { examineDomain } from "./movable.ts";
import { withoutLinks } from "./selinux-policy.ts";
import { snapshotMachines } from "./snapshots.ts";

type SurveyDeps = {
  libvirt: Libvirt;
  states: FirmwareStates;
  stays: EarlierStays;
  elsewhere: Elsewhere;
  root?: string;
};

const SETUP = "`sojourn setup --libvirt` installs it";

/** Implements `Hypervisor.check`. `root`, under which the host's paths are looked up, is `/` except in tests. */
export function checkHere(
  { config, memoryBytes }: Pick<DomainSpec, "config" | "memoryBytes">,
  root = "/",
): void {
  const { uuid, xml, definition, qcow2 } = parseLibvirtConfig(config);
  const names = new Set<string>();
  for (const text of [xml, definition, ...snapshotMachines(config)].filter((each) => each !== "")) {
    const domain = readDomain(text);
    refuseOtherFormats(domain.disks, qcow2);
    if (domain.uuid !== uuid) throw badSpec("config", "the UUID in its XML differs from the registered one");
    // Check only the running machine's memory size: the XML for the next start may have another one.
    if (text === xml && domain.memoryBytes !== memoryBytes)
      throw badSpec("memoryBytes", `the VM's libvirt XML sets another size: ${domain.memoryBytes} bytes`);
    if (text === xml || text === definition) names.add(domain.name);
  }
  // Require one name in all of the VM's XML, because only one is checked against this host's other VMs.
  if (names.size > 1) throw badSpec("config", "the libvirt XML gives the VM another name for its next start");
  if (!hasHook(root))
    throw badSpec("config", `this host lacks libvirt's hook, without which a VM could run twice: ${SETUP}`);
}

/** Such a hook, as after a move of the data folder, would not learn that the VM has left. */
function refuseHookOfOtherFolder({ elsewhere: { dataDir }, root }: SurveyDeps): void {
  const other = hookPlaces(root)?.dataDir;
  if (other === undefined || withoutLinks(other) === withoutLinks(dataDir)) return;
  throw immovable(
    `libvirt's hook reads another data folder, ${other}, so the VM could run twice`,
    `${toType`sojourn setup --libvirt --data-dir ${dataDir}`} makes it read this one`,
  );
}

/** Throws HYPERVISOR_IMMOVABLE unless libvirt knows whether the VM runs, and its hook can keep it from running twice. */
export function refuseUnguarded(deps: SurveyDeps, status: DomainStatus): void {
  const forgotten = forgottenGuest(status);
  if (forgotten !== undefined) throw immovable(...forgotten);
  if (status.isSilent) throw immovable("libvirt does not report whether the VM runs", "start libvirt");
  refuseHookOfOtherFolder(deps);
}

/**
 * Returns the VM's settings, with its machine as libvirt describes it now. Throws HYPERVISOR_IMMOVABLE if the VM cannot
 * move.
 */
export async function surveyed(deps: SurveyDeps, spec: DomainSpec, status: DomainStatus): Promise<string> {
  refuseUnguarded(deps, status);
  try {
    return JSON.stringify(await settingsOf(deps, spec, status));
  } catch (error) {
    if (!(error instanceof LibvirtError)) throw error;
    // Do not fall back to the stored settings: their definition and TPM state may be out of date.
    if (!isNoDomain(error))
      throw immovable(`libvirt does not return the VM's XML: ${error.text}`, "start libvirt");
    const remedy = `${toType`sojourn release ${spec.name}`} forgets it; ${toType`sojourn start ${spec.name}`} names the ways to get it back`;
    throw immovable("libvirt has no such VM on this host any more", remedy);
  }
}

async function settingsOf(
  { libvirt, states, stays, root }: SurveyDeps,
  spec: DomainSpec,
  { state }: DomainStatus,
): Promise<LibvirtConfig> {
  const { uuid } = parseLibvirtConfig(spec.config);
  const examined = await examineDomain(libvirt, uuid, { ...spec, isOff: isOff(state) });
  const { xml, definition, now, next, snapshots, media } = examined;
  const autostart = await libvirt.hasAutostart(uuid);
  const firmware = await states.read(uuid, [now.firmware, next.firmware]);
  await stays.remember(uuid, spec, definition);
  return {
    uuid,
    xml: forOtherHosts(xml, root),
    definition: forOtherHosts(definition, root),
    autostart,
    ...qcow2Of(now.disks),
    ...(snapshots && { snapshots }),
    ...(firmware && { state: firmware }),
    ...(media && { media }),
  };
}
