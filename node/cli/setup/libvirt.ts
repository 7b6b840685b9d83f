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
import { SELF_TEST_UUID } from "../../hypervisors/libvirt/self-test.ts";
import { HOOK_TYPE, lacksPolicy, POLICY_PATH, policyText } from "../../hypervisors/libvirt/selinux-policy.ts";
import { marksFolder } from "../../hypervisors/marks.ts";
import { MARK } from "../../system/marked-file.ts";
import { fileLabel } from "../../system/selinux.ts";
import { dataMountOf } from "./data-mount.ts";
import type { HostEntry } from "./host-entries.ts";

const SERVICES = ["libvirtd", "virtqemud"];

export function hookEntry(dataDir: string, root: string): HostEntry {
  const what = "libvirt starts no VM here that is on another host";
  return {
    kind: "file",
    path: HOOK_PATH,
    text: hookText(dataDir, MARK, dataMountOf(dataDir, root)),
    mode: 0o755,
    label: fileLabel(HOOK_TYPE),
    what,
  };
}

/** Returns all that `setup --libvirt` installs on a host with SELinux. */
export function libvirtEntries(dataDir: string, root: string): HostEntry[] {
  const what = "SELinux's labels and rules for the hook and the guests' sockets";
  return [
    { kind: "file", path: POLICY_PATH, text: policyText(dataDir), mode: 0o644, what },
    hookEntry(dataDir, root),
  ];
}

/**
 * Returns the hook's entry if the hook is already installed for this data folder. `setup --service` then updates the
 * hook, as does every package upgrade.
 */
export function installedHook(dataDir: string, root: string): HostEntry[] {
  if (!hasHook(root) || wouldOnlyHarm(dataDir, root)) return [];
  const text = readFileSync(join(root, HOOK_PATH), "utf8");
  return text.includes(MARK) && text.includes(`\n${folderLine(dataDir)}\n`) ? [hookEntry(dataDir, root)] : [];
}

/**
 * Without Sojourn's module, SELinux may deny the hook access to the data folder, and the hook then blocks every VM start.
 * Accept that risk only on a host where the hook has already had to protect a VM from running twice.
 */
function wouldOnlyHarm(dataDir: string, root: string): boolean {
  const lists = [elsewhereFolder(dataDir), marksFolder(dataDir)];
  return lacksPolicy(root) && !lists.some((folder) => existsSync(join(root, folder)));
}

/** Returns the UUIDs of the libvirt VMs that have left this host. The hook refuses to start them here. */
export function awayDomains(dataDir: string, root: string): string[] {
  const uuids = quietly(() => readdirSync(join(root, elsewhereFolder(dataDir)))) ?? [];
  return uuids.filter((uuid) => uuid !== SELF_TEST_UUID);
}

/** Returns the commands that make libvirt load a new hook. They do not disturb running VMs. */
export function reloadLibvirt(): string[][] {
  if (!existsSync("/run/systemd/system")) return [];
  const isThere = (name: string): boolean =>
    ["/lib", "/etc"].some((folder) => existsSync(`${folder}/systemd/system/${name}.service`));
  return SERVICES.filter(isThere).map((name) => ["systemctl", "try-reload-or-restart", `${name}.service`]);
}
