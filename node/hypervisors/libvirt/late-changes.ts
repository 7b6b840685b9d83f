/** Detects changes made with `virsh` during a migration. The destination would miss them. */

import { watch } from "node:fs";
import { join } from "node:path";
import { quietly } from "../../../protocol/errors.ts";
import { HypervisorError } from "../errors.ts";
import { parseLibvirtConfig } from "./config.ts";
import { disksOf } from "./disks.ts";
import { STATE } from "./domain-state.ts";
import { mediaOf } from "./drives.ts";
import { forOtherHosts } from "./host-parts.ts";
import type { Libvirt } from "./libvirt.ts";
import { elementsAt, parseXml, textAt, writeXml } from "./xml.ts";

/**
 * `virsh` can change these elements of a running machine, and add or remove devices. The rest of its XML is not compared,
 * because the guest and Sojourn change it too: the balloon, the clock, the state of a channel, the limit on its vCPUs.
 */
const LIVE_SETTINGS = [
  ...["title", "description", "metadata", "vcpu", "iothreads", "blkiotune", "memtune", "numatune"],
  ...["on_poweroff", "on_reboot", "on_crash", "cputune/vcpupin", "cputune/emulatorpin", "cputune/shares"],
  ...["devices/graphics", "devices/disk/iotune"],
  ...["source", "link", "bandwidth", "vlan", "filterref"].map((name) => `devices/interface/${name}`),
];

/** Throws HYPERVISOR_IMMOVABLE unless the VM has the disks, CDs, settings and snapshots of `config`, and no checkpoint. */
export async function refuseLateChanges(libvirt: Libvirt, config: string, root?: string): Promise<void> {
  const { uuid, xml, definition, autostart, snapshots = [] } = parseLibvirtConfig(config);
  const [{ state }, now, next, hasAutostart, names, checkpoints] = await Promise.all([
    libvirt.state(uuid),
    libvirt.xml(uuid, { isMigratable: true, withSecrets: true }),
    libvirt.xml(uuid, { isInactive: true, withSecrets: true }),
    libvirt.hasAutostart(uuid),
    libvirt.snapshots(uuid),
    libvirt.checkpoints(uuid),
  ]);
  const sent = snapshots.map((snapshot) => textAt(parseXml(snapshot.xml), "name"));
  refuseOther("disks or CDs", filesIn(xml), filesIn(now));
  refuseOther("disks or CDs", filesIn(definition), filesIn(next));
  refuseOther("snapshots", sent, names);
  refuseOther("checkpoints", [], checkpoints);
  refuseOther("settings", [normal(definition), autostart], [normal(forOtherHosts(next, root)), hasAutostart]);
  if (state !== STATE.shutoff) refuseOther("settings", [liveSettingsIn(xml)], [liveSettingsIn(now)]);
}

/**
 * Implements `ManagedMachines.watchEdits`. libvirt has no event for most edits, but it stores each of them in a file that is
 * named after the VM, before it answers the user.
 */
export function watchEdits(config: string, edited: (error: Error) => void, root = "/"): () => void {
  const name = textAt(parseXml(parseLibvirtConfig(config).definition), "name");
  const watchers = ["etc/libvirt/qemu", "etc/libvirt/qemu/autostart"].map((folder) => {
    // Ignore the error: libvirt makes the folder for autostart only when it needs it.
    const watcher = quietly(() => watch(join(root, folder), { persistent: false }));
    watcher?.on("error", () => watcher.close());
    return watcher?.on("change", (_, changed) => changed === `${name}.xml` && edited(changeOf("settings")));
  });
  return () => {
    for (const watcher of watchers) watcher?.close();
  };
}

/** Returns the XML without comments and layout. */
function normal(xml: string): string {
  return writeXml(parseXml(xml));
}

function filesIn(xml: string): string[] {
  const domain = parseXml(xml);
  return [
    ...disksOf(domain).map(({ name, path }) => `${name} ${path}`),
    ...mediaOf(domain).map(({ drive, path }) => `${drive} ${path}`),
  ];
}

function liveSettingsIn(xml: string): string {
  const domain = parseXml(xml);
  const devices = elementsAt(domain, "devices").flatMap(({ children }) => children.map(({ name }) => name));
  const settings = LIVE_SETTINGS.map((path) => elementsAt(domain, ...path.split("/")).map(writeXml));
  return JSON.stringify([devices, settings]);
}

function refuseOther<T>(what: string, before: readonly T[], now: readonly T[]): void {
  if (before.length !== now.length || !before.every((each) => now.includes(each))) throw changeOf(what);
}

function changeOf(what: string): HypervisorError {
  const reason = `its ${what} were changed in libvirt during the migration`;
  return new HypervisorError({ code: "HYPERVISOR_IMMOVABLE", reason, remedy: "run the migration again" });
}
