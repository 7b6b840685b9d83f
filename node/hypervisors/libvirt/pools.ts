/** Tells libvirt's storage pools of the files that Sojourn has created or deleted in their folders. */

import { dirname, resolve } from "node:path";
import type { DomainSpec } from "../hypervisor.ts";
import type { Virsh } from "./virsh.ts";
import { parseXml, textAt } from "./xml.ts";

/**
 * Refreshes the storage pools that hold the vbds' files. Never rejects: a busy pool only shows the files later, and the
 * domain runs without that.
 */
export async function refreshPools(virsh: Virsh, { vbds }: Pick<DomainSpec, "vbds">): Promise<void> {
  const folders = new Set(vbds.map(({ path = "" }) => dirname(path)));
  const refresh = async (pool: string): Promise<void> => {
    const folder = textAt(parseXml(await virsh.run("pool-dumpxml", pool)), "target", "path");
    if (folders.has(resolve("/", folder))) await virsh.run("pool-refresh", pool);
  };
  const pools = await virsh.run("pool-list", "--uuid").catch(() => "");
  await Promise.allSettled((pools.match(/\S+/g) ?? []).map(refresh));
}
