/** Says how the fencing process finds each hypervisor's guests, and what could keep it from ending one. */

import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { NodeConfig } from "../../config/config.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import { loadLibc, xen } from "../../fencing/calls.ts";
import type { GuestPlace } from "../../fencing/orders.ts";
import { traitsOf } from "../../hypervisors/kinds.ts";
import { parseLibvirtConfig } from "../../hypervisors/libvirt/config.ts";
import { HOOK_PATH } from "../../hypervisors/libvirt/elsewhere.ts";
import { guardedLines } from "../../hypervisors/libvirt-starts.ts";
import type { Mark } from "../../hypervisors/marks.ts";
import { xenRole } from "../../hypervisors/xen/dom0.ts";
import { keptUuidFile } from "../../hypervisors/xen/kept-uuids.ts";
import type { FailoverCandidate } from "../../ipc/lease-side.ts";

export type HostFacts = { paths: HostPaths; config: Pick<NodeConfig, "restart" | "xen"> };

const LIBVIRT_PROCESSES = "/run/libvirt/qemu";

export function markOf({ hypervisor, config }: FailoverCandidate): Mark {
  return {
    hypervisor,
    ...(traitsOf(hypervisor).fencing === "libvirt" && { uuid: parseLibvirtConfig(config).uuid }),
  };
}

export function placeOf(id: string, { hypervisor, uuid }: Mark, { paths, config }: HostFacts): GuestPlace {
  if (traitsOf(hypervisor).fencing === "xen")
    return { kind: "xen", uuid: id, uuidFile: keptUuidFile(paths.runDir, id), xl: config.xen.xl };
  if (uuid !== undefined) return { kind: "libvirt", folder: LIBVIRT_PROCESSES, uuid };
  return { kind: "process", file: join(paths.runDir, id, "process.json") };
}

/**
 * Returns the watchdog that the fencing process feeds: a device's path, or "xen" for Xen's own. Undefined if the
 * watchdog is off.
 */
export function watchdogOf({ watchdog, watchdogDevice }: NodeConfig["restart"]): string | undefined {
  if (!watchdog) return undefined;
  return watchdogDevice ?? (xenRole() === "dom0" ? "xen" : "/dev/watchdog");
}

/** Returns why the VM cannot have failover here, if so. `isTheirs`: another program starts the VM's process. */
export async function obstacleOf(
  { name, hypervisor, isTheirs }: FailoverCandidate & { isTheirs: boolean },
  { paths, config }: HostFacts,
): Promise<string | undefined> {
  const { fencing } = traitsOf(hypervisor);
  if (fencing === "process" && isTheirs)
    return `another program starts the QEMU of ${name}, and would start it without a lease; after ${toType`sojourn migrate ${name} HOST`} Sojourn starts it`;
  if (fencing === "libvirt" && !hookOfLibvirt().includes(guardedLines(paths.dataDir)))
    return `libvirt would start ${name} without a lease, because its hook is missing or old; \`sojourn setup --libvirt\` writes it`;
  const watchdog = watchdogOf(config.restart);
  if (watchdog !== undefined && watchdog !== "xen" && !existsSync(watchdog))
    return `restart.watchdog is set, and there is no ${watchdog}; \`modprobe softdog\` makes one on a machine without a watchdog`;
  try {
    loadLibc();
    if (fencing === "xen") xen();
    return undefined;
  } catch (error) {
    const needs = fencing === "xen" ? "glibc and Xen's library libxenctrl" : "a system with glibc";
    return `the fencing process would be unable to stop ${name} (${messageOf(error)}); it needs ${needs}`;
  }
}

function hookOfLibvirt(): string {
  return existsSync(HOOK_PATH) ? readFileSync(HOOK_PATH, "utf8") : "";
}
