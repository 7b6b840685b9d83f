/** Finds out whether this host runs on Xen. Used by the data process, the API method `info` and `sojourn doctor`. */

import { readFileSync } from "node:fs";
import { quietly } from "../../../protocol/errors.ts";

export const XEN_CAPABILITIES = "/proc/xen/capabilities";

/** "dom0": VMs can run here. "guest": this host is itself a Xen guest. Undefined: there is no Xen. */
export function xenRole(path = XEN_CAPABILITIES): "dom0" | "guest" | undefined {
  return quietly(() => (readFileSync(path, "latin1").includes("control_d") ? "dom0" : "guest"));
}
