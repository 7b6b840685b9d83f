/**
 * Says which disks of a VM are qcow2 images.
 *
 * A VM's settings name them, in `qcow2`. A file's contents never decide it, because a guest may write anything to a raw
 * disk.
 */

/** The names of the VM's disks that are qcow2 images. The hypervisor's adapter checks the setting. */
export function qcow2Names({ config }: { config: string }): readonly string[] {
  if (config.trim() === "") return [];
  try {
    const { qcow2 } = JSON.parse(config) as { qcow2?: unknown };
    return Array.isArray(qcow2) ? qcow2.map(String) : [];
  } catch {
    // The adapter reports what is wrong with the settings.
    return [];
  }
}

/** Returns `config` with its setting `qcow2` set to `names`, or removed if `names` is empty. */
export function withQcow2Names(config: string, names: readonly string[]): string {
  if (names.join() === qcow2Names({ config }).join()) return config;
  const { qcow2: _before, ...settings } = JSON.parse(config.trim() || "{}") as Record<string, unknown>;
  return JSON.stringify(names.length === 0 ? settings : { ...settings, qcow2: names });
}
