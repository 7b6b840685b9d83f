/** `setup --libvirt` installs libvirt's hook. The hook keeps a VM from running on two hosts. */

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { quietly } from "../../../protocol/errors.ts";
import { keyFile } from "../../config/data-folder.ts";
import { serviceDataFolder } from "../../config/service-folder.ts";
import { NodeError } from "../../errors/errors.ts";
import {
  elsewhereFolder,
  HOOK_PATH,
  hasHook,
  hookPlaces,
  hookText,
} from "../../hypervisors/libvirt/elsewhere.ts";
import { SELF_TEST_UUID } from "../../hypervisors/libvirt/self-test.ts";
import { HOOK_TYPE, lacksPolicy, POLICY_PATH, policyText } from "../../hypervisors/libvirt/selinux-policy.ts";
import { marksFolder, readMarks } from "../../hypervisors/marks.ts";
import { MARK } from "../../system/marked-file.ts";
import { fileLabel } from "../../system/selinux.ts";
import { dataMountOf, missingMountOf } from "./data-mount.ts";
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
 * Returns the hook's entry if the hook is already installed for this data folder, or if the service and its data move
 * here from the hook's folder. `setup --service` then updates the hook, as does every package upgrade.
 */
export function installedHook(dataDir: string, root: string): HostEntry[] {
  const read = hookPlaces(root)?.dataDir;
  if (read === undefined || wouldOnlyHarm(dataDir, root)) return [];
  const isOurs = readFileSync(join(root, HOOK_PATH), "utf8").includes(MARK);
  return isOurs && (read === dataDir || hasMoved(read, dataDir, root)) ? [hookEntry(dataDir, root)] : [];
}

/** Whether the service's data folder was moved or copied. A drop-in may name the new place already. */
function hasMoved(from: string, to: string, root: string): boolean {
  const keyIn = (folder: string) => quietly(() => readFileSync(keyFile(join(root, folder)), "hex"));
  const key = keyIn(to);
  // A folder that is not mounted has no key either. A new host's folder must not take over its hook.
  const mayBeNewHost = missingMountOf(from, root) !== undefined && !hasLists(to, root);
  const isServices = [from, to].some((folder) => folder === serviceDataFolder(root));
  return isServices && key !== undefined && (keyIn(from) ?? key) === key && !mayBeNewHost;
}

function hasLists(dataDir: string, root: string): boolean {
  return [elsewhereFolder(dataDir), marksFolder(dataDir)].some((folder) => existsSync(join(root, folder)));
}

/**
 * Without Sojourn's module, SELinux may deny the hook access to the data folder, and the hook then blocks every VM start.
 * Accept that risk only on a host where the hook has already had to protect a VM from running twice.
 */
function wouldOnlyHarm(dataDir: string, root: string): boolean {
  return lacksPolicy(root) && !hasLists(dataDir, root);
}

/** Throws SETUP_IN_USE if the hook keeps a VM from running twice, or if it may do so and its files are out of reach. */
export function refuseNeededHook(named: string, root: string): void {
  const dataDir = hookPlaces(root)?.dataDir ?? named;
  const refusal = (domains: string[], reason: string, remedy: string): NodeError =>
    new NodeError("SETUP_IN_USE", { domains, reason, remedy });
  const mount = hasHook(root) ? missingMountOf(dataDir, root) : undefined;
  if (mount !== undefined) {
    const reason = `${mount} is not mounted, so it is unknown which VMs libvirt's hook keeps from running twice`;
    throw refusal([], reason, `mount it; if it is gone for good, delete ${HOOK_PATH}`);
  }
  const lists = join(root, elsewhereFolder(dataDir));
  const away = (existsSync(lists) ? readdirSync(lists) : []).filter((uuid) => uuid !== SELF_TEST_UUID);
  if (away.length > 0)
    throw refusal(
      away,
      "libvirt's hook keeps VMs from starting on their old disks here",
      "`sojourn destroy VM --purge` on this host removes its copy of a VM that has left",
    );
  const marks = hasHook(root) ? [...readMarks(join(root, dataDir)).values()] : [];
  const leased = marks.flatMap(({ uuid }) => uuid ?? []);
  if (leased.length > 0)
    throw refusal(
      leased,
      "libvirt's hook keeps VMs with failover from starting without their lease",
      "`sojourn end failover VM` ends a VM's failover",
    );
}

/** Returns the commands that make libvirt load a new hook. They do not disturb running VMs. */
export function reloadLibvirt(): string[][] {
  if (!existsSync("/run/systemd/system")) return [];
  const isThere = (name: string): boolean =>
    ["/lib", "/etc"].some((folder) => existsSync(`${folder}/systemd/system/${name}.service`));
  return SERVICES.filter(isThere).map((name) => ["systemctl", "try-reload-or-restart", `${name}.service`]);
}
