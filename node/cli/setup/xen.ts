/**
 * The files that `setup --xen` installs in Xen's dom0 (the system that controls the host): the systemd units, the
 * script that xl runs for each disk, and their folders.
 */

import { readdirSync } from "node:fs";
import { join } from "node:path";
import { quietly } from "../../../protocol/errors.ts";
import { DEVICES_FOLDER, guestDiskRules } from "../../hypervisors/kernel/udev-rules.ts";
import { blockScriptEntry } from "../../hypervisors/xen/block-script.ts";
import { MARK, withChecksum } from "../../system/marked-file.ts";
import type { HostEntry } from "./host-entries.ts";
import { type UnitOptions, unitEntries } from "./systemd.ts";

/**
 * The folder for the configurations of Sojourn's VMs. It is beside xl's own, but must not be /etc/xen/auto, whose VMs
 * xl starts itself.
 */
const CONFIG_FOLDER = "/etc/xen/sojourn";

export function xenEntries(options: UnitOptions): HostEntry[] {
  return [
    { kind: "file", ...blockScriptEntry(), what: "what gives Xen the disks of a VM that is here" },
    { kind: "folder", path: CONFIG_FOLDER, mode: 0o755, what: "the configurations of VMs that are here" },
    {
      kind: "file",
      path: "/etc/modules-load.d/sojourn.conf",
      text: withChecksum(`# ${MARK}\nnbd\ndm_mod\nloop\n`),
      mode: 0o644,
      what: "the kernel's NBD client and device mapper, loaded at boot",
    },
    {
      kind: "file",
      path: "/etc/udev/rules.d/57-sojourn.rules",
      text: withChecksum([`# ${MARK}`, ...guestDiskRules(options.dataDir), ""].join("\n")),
      mode: 0o644,
      what: "guests' volume groups and file systems are left to the guests",
    },
    ...unitEntries(options),
  ];
}

/** Returns the ids of the VMs whose virtual disks are attached on this host now. */
export function attachedDomains(root: string): string[] {
  return quietly(() => readdirSync(join(root, DEVICES_FOLDER))) ?? [];
}
