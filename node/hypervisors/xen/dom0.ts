/** Finds out whether this host runs on Xen. Used by the data process, the API method `info` and `sojourn doctor`. */

import { readFileSync } from "node:fs";

export const XEN_CAPABILITIES = "/proc/xen/capabilities";

/** "dom0": VMs can run here. "guest": this host is itself a Xen guest. Undefined: there is no Xen. */
export function xenRole(path = XEN_CAPABILITIES): "dom0" | "guest" | undefined {
  try {
    return readFileSync(path, "latin1").includes("control_d") ? "dom0" : "guest";
  } catch {
    return undefined;
  }
}
