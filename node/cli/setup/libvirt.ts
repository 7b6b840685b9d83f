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
 * Returns the hook if this host has it already, for this data folder: `setup --service`, and so each update of the
 * package, renews it.
 */
export function installedHook(dataDir: string, root: string): HostEntry[] {
  if (!hasHook(root) || wouldOnlyHarm(dataDir, root)) return [];
  const text = readFileSync(join(root, HOOK_PATH), "utf8");
  return text.includes(MARK) && text.includes(`\n${folderLine(dataDir)}\n`) ? [hookEntry(dataDir)] : [];
}

/** Returns the hook for `setup --libvirt`. Throws a UsageError where it would only keep other VMs from starting. */
export function wantedHook(dataDir: string, root: string): HostEntry {
  if (wouldOnlyHarm(dataDir, root)) throw new UsageError(`${SELINUX_REASON}; ${SELINUX_REMEDY}`);
  return hookEntry(dataDir);
}

/**
 * SELinux may keep the hook from the data folder, and the hook then lets no VM start. That risk is acceptable only on a
 * host where the hook has had a VM to keep from running twice.
 */
function wouldOnlyHarm(dataDir: string, root: string): boolean {
  const lists = [elsewhereFolder(dataDir), marksFolder(dataDir)];
  return enforcesSelinux(root) && !lists.some((folder) => existsSync(join(root, folder)));
}

/** Returns the UUIDs of libvirt's VMs that have left this host, and that the hook keeps from starting here. */
export function awayDomains(dataDir: string, root: string): string[] {
  return quietly(() => readdirSync(join(root, elsewhereFolder(dataDir)))) ?? [];
}

/** Returns the commands with which libvirt notices a new hook. VMs run on meanwhile. */
export function reloadLibvirt(): string[][] {
  if (!existsSync("/run/systemd/system")) return [];
  const isThere = (name: string): boolean =>
    ["/lib", "/etc"].some((folder) => existsSync(`${folder}/systemd/system/${name}.service`));
  return SERVICES.filter(isThere).map((name) => ["systemctl", "try-reload-or-restart", `${name}.service`]);
}
