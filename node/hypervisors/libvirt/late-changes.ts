/** Detects disk changes made with `virsh` during a migration. The destination would miss them. */

import { HypervisorError } from "../errors.ts";
import { parseLibvirtConfig } from "./config.ts";
import { disksOf } from "./disks.ts";
import { mediaOf } from "./drives.ts";
import type { Libvirt } from "./libvirt.ts";
import { parseXml, textAt } from "./xml.ts";

/** Throws HYPERVISOR_IMMOVABLE unless the VM has the disks, CDs and snapshots of `config`, and no checkpoint. */
export async function refuseLateChanges(libvirt: Libvirt, config: string): Promise<void> {
  const { uuid, xml, definition, snapshots = [] } = parseLibvirtConfig(config);
  const [now, next, names, checkpoints] = await Promise.all([
    libvirt.xml(uuid),
    libvirt.xml(uuid, { isInactive: true }),
    libvirt.snapshots(uuid),
    libvirt.checkpoints(uuid),
  ]);
  const sent = snapshots.map((snapshot) => textAt(parseXml(snapshot.xml), "name"));
  refuseOther("disks or CDs", filesIn(xml), filesIn(now));
  refuseOther("disks or CDs", filesIn(definition), filesIn(next));
  refuseOther("snapshots", sent, names);
  refuseOther("checkpoints", [], checkpoints);
}

function filesIn(xml: string): string[] {
  const domain = parseXml(xml);
  return [
    ...disksOf(domain).map(({ name, path }) => `${name} ${path}`),
    ...mediaOf(domain).map(({ drive, path }) => `${drive} ${path}`),
  ];
}

function refuseOther(what: string, before: readonly string[], now: readonly string[]): void {
  if (before.length === now.length && before.every((each) => now.includes(each))) return;
  const reason = `its ${what} were changed in libvirt during the migration`;
  throw new HypervisorError({ code: "HYPERVISOR_IMMOVABLE", reason, remedy: "run the migration again" });
}
