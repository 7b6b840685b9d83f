/**
 * Checks the programs outside the data folder that the settings name: hypervisors, and the kernels that VMs boot. A
 * user who can change one of them controls the VMs. The daemon starts even if they are world-writable, as released
 * versions do.
 */

import { isAbsolute } from "node:path";
import { NodeError } from "../errors/errors.ts";
import { traitsOf } from "../hypervisors/kinds.ts";
import type { NodeConfig } from "./config.ts";
import { opennessOf } from "./private-folder.ts";
import type { SettingWarning } from "./setting-warnings.ts";

type Settings = Pick<NodeConfig, "qemu" | "xen">;

/** Reports the programs and kernel folders that every user can change, for `status` and `doctor`. */
export async function warningsOfPrograms({ qemu, xen }: Settings): Promise<SettingWarning[]> {
  const named = {
    "qemu.kernelFolder": qemu.kernelFolder,
    "xen.kernelFolder": xen.kernelFolder,
    "qemu.executable": qemu.executable,
    "xen.xl": xen.xl,
  };
  const warnings: SettingWarning[] = [];
  for (const [setting, path] of Object.entries(named)) {
    const openness = path === undefined || !isAbsolute(path) ? undefined : await opennessOf(path);
    if (openness === undefined) continue;
    const isKernel = setting.endsWith("kernelFolder");
    warnings.push({
      found: `${setting} depends on ${openness.path}, which every user can change`,
      costs: isKernel
        ? "any local user could take over the VMs that boot from there; new VMs with a kernel from there are refused"
        : "any local user could take over this host",
      remedy: openness.remedy,
    });
  }
  return warnings;
}

/**
 * Refuses a new VM that would boot a kernel or an initrd which every user can change. `config` has the VM's settings as
 * JSON. Throws KERNELS_UNGUARDED.
 */
export async function refuseOpenKernels(
  settings: Settings,
  { hypervisor, config }: { hypervisor: string; config: string },
): Promise<void> {
  const { kernelSettings } = traitsOf(hypervisor);
  const folder = kernelSettings && settings[kernelSettings].kernelFolder;
  if (folder === undefined) return;
  const { kernel, initrd } = (JSON.parse(config) ?? {}) as { kernel?: unknown; initrd?: unknown };
  if (kernel === undefined && initrd === undefined) return;
  const openness = await opennessOf(folder);
  if (openness !== undefined) throw new NodeError("KERNELS_UNGUARDED", openness);
}
