/** xl only writes a card's `vlan=` to xenstore. A hotplug script has to apply it, which those of Debian 13 do not. */

import { globSync, readFileSync } from "node:fs";
import { resolve } from "node:path";
import { SCRIPTS_FOLDER } from "./block-script.ts";
import type { XenConfig } from "./config.ts";

/** Xen's own script for bridges, and the files that it includes. */
const SCRIPTS = ["vif-bridge", "vif-common.sh", "xen-network-common.sh", "vif-post.d/*.hook"];

/** Returns a warning if a card has a VLAN, and none of this host's scripts mentions VLANs. */
export function unappliedVlans({ vifs }: XenConfig, folder: string = SCRIPTS_FOLDER): string[] {
  const vlans = vifs.flatMap(({ vlan }) => vlan ?? []);
  if (vlans.length === 0) return [];
  if (globSync(SCRIPTS, { cwd: folder }).some((name) => mentionsVlans(resolve(folder, name)))) return [];
  return [
    `its scripts in ${folder} ignore vlan=${vlans[0]}, so the guest would be in the bridge's default VLAN (the guide for Xen has a hook that applies it)`,
  ];
}

function mentionsVlans(path: string): boolean {
  try {
    return readFileSync(path, "latin1").includes("vlan");
  } catch {
    // A link that leads nowhere is not run either.
    return false;
  }
}
