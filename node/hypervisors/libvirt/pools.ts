/** Tells libvirt's storage pools of the files that Sojourn has created or deleted in their folders. */

import { dirname, resolve } from "node:path";
import type { Libvirt, PoolRef } from "./libvirt.ts";
import { parseXml, textAt } from "./xml.ts";

/**
 * Refreshes the storage pools that hold the disks' files. Never rejects: a busy pool only shows the files later, and
 * the VM runs without that.
 */
export async function refreshPools(
  libvirt: Libvirt,
  { vbds }: { vbds: readonly { path?: string }[] },
): Promise<void> {
  const folders = new Set(vbds.map(({ path = "" }) => dirname(path)));
  const refresh = async (pool: PoolRef): Promise<void> => {
    const folder = textAt(parseXml(await libvirt.poolXml(pool)), "target", "path");
    if (folders.has(resolve("/", folder))) await libvirt.refreshPool(pool);
  };
  const pools = await libvirt.activePools().catch(() => []);
  await Promise.allSettled(pools.map(refresh));
}
