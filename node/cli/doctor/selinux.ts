/** `sojourn doctor` for a host with libvirt that enforces SELinux. */

import { hasLibvirt } from "../../hypervisors/libvirt/elsewhere.ts";
import { enforcesSelinux, SELINUX_REASON, SELINUX_REMEDY } from "../../hypervisors/libvirt/selinux.ts";
import type { Finding } from "./finding.ts";

/** `root` is the folder with the host's files. */
export function examineSelinux(root: string): Finding[] {
  if (!hasLibvirt(root) || !enforcesSelinux(root)) return [];
  const costs = "`setup --libvirt` and `create --from-libvirt` refuse, so domains of libvirt cannot move";
  return [{ what: "SELinux", state: "missing", found: SELINUX_REASON, costs, remedy: SELINUX_REMEDY }];
}
