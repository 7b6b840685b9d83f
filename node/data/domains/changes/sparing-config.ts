/** Keeps a test guest from writing to an existing disk or to the copy of an image, unless the request allows it. */

import type { CreateParams } from "../../../contract/api.ts";
import type { Hypervisor } from "../../../hypervisors/hypervisor.ts";

/**
 * Returns the config, changed so that a test guest does not write to existing disks. `note` tells the user about that.
 */
export function sparingConfig(
  { vbds, config }: Pick<CreateParams, "vbds" | "config">,
  { hypervisor, note }: { hypervisor: Hypervisor; note: (text: string) => void },
): string {
  const spared = vbds.filter(({ path, image, overwrite }) => (path ?? image) !== undefined && !overwrite);
  if (hypervisor.selfCheck === undefined || spared.length === 0) return config;
  for (const { name, path, image } of spared) {
    const what = path === undefined ? `a copy of ${image}` : `${path}, which was there before`;
    note(`disk ${name} is ${what}: the test guest reads it, and does not write to it`);
  }
  return hypervisor.selfCheck.sparing(
    config,
    spared.map(({ name }) => name),
  );
}
