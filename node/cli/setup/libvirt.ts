/** `setup --libvirt` installs libvirt's hook. The hook keeps a VM from running on two hosts. */

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { quietly } from "../../../protocol/errors.ts";
import {
  elsewhereFolder,
  folderLine,
  HOOK_PATH,
  hasHook,
  hookText,
} from "../../hypervisors/libvirt/elsewhere.ts";
import { enforcesSelinux, SELINUX_REASON, SELINUX_REMEDY } from "../../hypervisors/libvirt/selinux.ts";
import { marksFolder } from "../../hypervisors/marks.ts";
import { MARK } from "../../system/marked-file.ts";
import { UsageError } from "../output.ts";
import type { HostEntry } from "./host-entries.ts";

const SERVICES = ["libvirtd", "virtqemud"];

export function hookEntry(dataDir: string): HostEntry {
  const what = "libvirt starts no VM here that is on another host";
  return { kind: "file", path: HOOK_PATH, text: hookText(dataDir, MARK), mode: 0o755, what };
}

/**
 * Returns the hook's entry if the hook is already installed for this data folder. `setup --service` then updates the
 * hook, as does every package upgrade.
 */
export function installedHook(dataDir: string, root: string): HostEntry[] {
  if (!hasHook(root) || wouldOnlyHarm(dataDir, root)) return [];
  const text = readFileSync(join(root, HOOK_PATH), "utf8");
  return text.includes(MARK) && text.includes(`\n${folderLine(dataDir)}\n`) ? [hookEntry(dataDir)] : [];
}

/** Returns the hook for `setup --libvirt`. Throws a UsageError if `wouldOnlyHarm` is true. */
export function wantedHook(dataDir: string, root: string): HostEntry {
  if (wouldOnlyHarm(dataDir, root)) throw new UsageError(`${SELINUX_REASON}; ${SELINUX_REMEDY}`);
  return hookEntry(dataDir);
}

/**
 * SELinux may deny the hook access to the data folder, and the hook then blocks every VM start. Accept that risk only
 * on a host where the hook has already had to protect a VM from running twice.
 */
function wouldOnlyHarm(dataDir: string, root: string): boolean {
  const lists = [elsewhereFolder(dataDir), marksFolder(dataDir)];
  return enforcesSelinux(root) && !lists.some((folder) => existsSync(join(root, folder)));
}

/** Returns the UUIDs of the libvirt VMs that have left this host. The hook refuses to start them here. */
export function awayDomains(dataDir: string, root: string): string[] {
  return quietly(() => readdirSync(join(root, elsewhereFolder(dataDir)))) ?? [];
}

/** Returns the commands that make libvirt load a new hook. They do not disturb running VMs. */
export function reloadLibvirt(): string[][] {
  if (!existsSync("/run/systemd/system")) return [];
  const isThere = (name: string): boolean =>
    ["/lib", "/etc"].some((folder) => existsSync(`${folder}/systemd/system/${name}.service`));
  return SERVICES.filter(isThere).map((name) => ["systemctl", "try-reload-or-restart", `${name}.service`]);
}
