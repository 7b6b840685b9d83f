/** `setup --libvirt` installs libvirt's hook. The hook keeps a domain from running on two hosts. */

import { existsSync, readdirSync } from "node:fs";
import { join } from "node:path";
import { elsewhereFolder, HOOK_PATH, hookText } from "../../hypervisors/libvirt/elsewhere.ts";
import { MARK } from "../../system/marked-file.ts";
import type { HostEntry } from "./host-entries.ts";

const SERVICES = ["libvirtd", "virtqemud"];

export function hookEntry(dataDir: string): HostEntry {
  const what = "libvirt starts no domain here that is on another host";
  return { kind: "file", path: HOOK_PATH, text: hookText(dataDir, MARK), mode: 0o755, what };
}

/** Returns the UUIDs of libvirt's domains that have left this host, and that the hook keeps from starting here. */
export function awayDomains(dataDir: string, root: string): string[] {
  try {
    return readdirSync(join(root, elsewhereFolder(dataDir)));
  } catch {
    return [];
  }
}

/** Returns the commands with which libvirt notices a new hook. Domains run on meanwhile. */
export function reloadLibvirt(): string[][] {
  if (!existsSync("/run/systemd/system")) return [];
  const isThere = (name: string): boolean =>
    ["/lib", "/etc"].some((folder) => existsSync(`${folder}/systemd/system/${name}.service`));
  return SERVICES.filter(isThere).map((name) => ["systemctl", "try-reload-or-restart", `${name}.service`]);
}
