/**
 * Sojourn's SELinux module, which `setup --libvirt` loads. It has the labels of the hook and its folders, and the few
 * rules that some policies lack. It defines no type, so all labels stay valid when it is removed.
 */

import { existsSync, realpathSync } from "node:fs";
import { basename, dirname, join } from "node:path";
import { MARK } from "../../system/marked-file.ts";
import { selinuxMode } from "../../system/selinux.ts";
import { immovable } from "../errors.ts";
import { HOOK_FOLDER_TYPE } from "../hook-folder.ts";
import { marksFolder } from "../marks.ts";
import { definedFolder } from "./defined-marks.ts";
import { elsewhereFolder, HOOK_PATH } from "./elsewhere.ts";

export const POLICY_NAME = "sojourn";
/** `semodule` names a module after its file. Debian's policy does not let it map a file of /etc. */
export const POLICY_PATH = `/usr/local/share/selinux/${POLICY_NAME}.cil`;
/** Every policy lets libvirt run a program of this type. Debian's does not let it run a file of /etc/libvirt. */
export const HOOK_TYPE = "bin_t";
/** The types in which Sojourn runs unconfined: as a service of RHEL, as one of Debian, and from root's shell. */
export const OWN_TYPES = ["unconfined_service_t", "initrc_t", "unconfined_t"];
export const LIBVIRT_TYPES = ["virtd_t", "virtqemud_t"];
/** The types of the confined programs that Sojourn runs: LVM, `ip`, `nft`, `virsh`, `losetup`, `modprobe`, `semodule`. */
const TOOL_TYPES = ["lvm_t", "ifconfig_t", "iptables_t", "virsh_t", "fsadm_t", "kmod_t", "semanage_t"];

/** Returns the folders that the hook reads. SELinux knows a folder only by its path without links. */
export function hookFolders(dataDir: string): string[] {
  return [elsewhereFolder(dataDir), marksFolder(dataDir), definedFolder(dataDir)].map(withoutLinks);
}

/** Returns the module in CIL, which `semodule` loads without a compiler. */
export function policyText(dataDir: string): string {
  const folders = hookFolders(dataDir).map((path) => labelLine(treePattern(path), HOOK_FOLDER_TYPE));
  return `; ${MARK}
${groupLines("sojourn_own", OWN_TYPES)}
${groupLines("sojourn_libvirt", LIBVIRT_TYPES)}
${groupLines("sojourn_tool", TOOL_TYPES)}

; libvirt runs Sojourn's hook. The hook reads two folders, and checks that Sojourn's daemon still runs.
${[labelLine(pathPattern(HOOK_PATH), HOOK_TYPE), ...folders].join("\n")}
(allow sojourn_libvirt sojourn_own (dir (search)))
(allow sojourn_libvirt sojourn_own (file (getattr open read)))

; A guest connects to Sojourn's sockets for its disks and its memory. They have that guest's own label.
(allow virt_domain self (unix_stream_socket (connectto)))

; libvirt writes an arriving guest's memory to a pipe with that guest's label, as in any tunnelled migration.
(allow sojourn_libvirt self (fifo_file (relabelfrom)))
(allow sojourn_libvirt svirt_image_t (fifo_file (getattr read write relabelto)))

; libvirt gives the socket of a test boot's console to its guest.
(allow sojourn_libvirt svirt_image_t (sock_file (relabelto)))
(optional sojourn_console (allow sojourn_libvirt svirt_runtime_t (sock_file (relabelfrom))))

; The programs that Sojourn runs inherit sockets as their standard streams.
(allow sojourn_tool sojourn_own (unix_stream_socket (getattr ioctl read write)))
`;
}

/** True if SELinux is enforced, and `setup --libvirt` has not prepared this host for it. */
export function lacksPolicy(root = "/"): boolean {
  return selinuxMode(root) === "enforcing" && !existsSync(join(root, POLICY_PATH));
}

/** Returns the settings of a VM that `create` takes over. Throws HYPERVISOR_IMMOVABLE if `lacksPolicy`. */
export function settingsUnlessSelinux(config: string, root = "/"): string {
  if (!lacksPolicy(root)) return config;
  throw immovable(
    "this host enforces SELinux, and lacks Sojourn's labels and rules",
    "`sojourn setup --libvirt --yes` installs and tests them",
  );
}

/** Returns SELinux's regular expression for a folder and all that is in it. */
export function treePattern(folder: string): string {
  return `${pathPattern(folder)}(/.*)?`;
}

/** A pattern may have neither spaces nor quotes, and only ASCII. So unusual bytes are written as numbers. */
function pathPattern(path: string): string {
  const escaped = (byte: string): string =>
    byte === "." ? "\\." : `\\x${byte.charCodeAt(0).toString(16).padStart(2, "0")}`;
  return Buffer.from(path)
    .toString("latin1")
    .replace(/[^\w/-]/g, escaped);
}

function labelLine(pattern: string, type: string): string {
  return `(filecon "${pattern}" any (system_u object_r ${type} ((s0) (s0))))`;
}

/** Declares a group of those of the types that the host's policy has. */
function groupLines(name: string, types: readonly string[]): string {
  const members = types.map((type) => `(optional ${name}_${type} (typeattributeset ${name} (${type})))`);
  return [`(typeattribute ${name})`, ...members].join("\n");
}

export function withoutLinks(path: string): string {
  return existsSync(path) ? realpathSync(path) : join(withoutLinks(dirname(path)), basename(path));
}
