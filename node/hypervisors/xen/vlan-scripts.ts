/** xl only writes a card's `vlan=` to xenstore. A hotplug script has to apply it, which those of Debian 13 do not. */

import { accessSync, constants, globSync, readFileSync } from "node:fs";
import { resolve } from "node:path";
import { SCRIPTS_FOLDER } from "./block-script.ts";
import { HOOKS_FOLDER, THEIRS } from "./vif-script.ts";

const SCRIPTS = [...THEIRS, `${HOOKS_FOLDER}/*.hook`];

/** Returns the reason for a refusal if a card has a VLAN, and none of this host's scripts mentions VLANs. */
export function unappliedVlans(
  { vifs }: { vifs: readonly { vlan?: string }[] },
  folder: string = SCRIPTS_FOLDER,
): string[] {
  const vlans = vifs.flatMap(({ vlan }) => vlan ?? []);
  if (vlans.length === 0) return [];
  if (globSync(SCRIPTS, { cwd: folder }).some((name) => mentionsVlans(resolve(folder, name)))) return [];
  return [
    `the scripts in ${folder} ignore vlan=${vlans[0]}, so the guest would be in the bridge's default VLAN (the guide for Xen has a hook that applies it)`,
  ];
}

function mentionsVlans(path: string): boolean {
  try {
    if (path.endsWith(".hook")) accessSync(path, constants.X_OK);
    return readFileSync(path, "latin1").includes("vlan");
  } catch {
    // Xen skips a hook that is not executable.
    return false;
  }
}
