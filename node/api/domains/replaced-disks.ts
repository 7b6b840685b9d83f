/**
 * Notices that another program replaced a VM's disk while the VM was off, as a restored backup does. The VM may start:
 * that is how a disk is restored on purpose. But if an older disk came back by itself, the user has to learn that
 * another host has a newer copy.
 */

import { isReplaced } from "../../../storage/metadata/replaced-vbd.ts";
import type { ApiDeps } from "../deps.ts";
import { hostNameOf } from "../names.ts";
import { knownCopies } from "./known-copies.ts";

/** Returns a text for the user for each replaced disk. Call it before the VM starts. */
export async function replacedDisks(
  deps: Pick<ApiDeps, "self" | "hostName" | "peers" | "metadata">,
  domain: string,
): Promise<string[]> {
  const [newest] = await knownCopies(deps, domain);
  if (newest === undefined) return [];
  const at = new Date(newest.updatedAt).toISOString();
  const notes: string[] = [];
  for (const vbd of await deps.metadata.vbds.list(domain)) {
    if (!(await isReplaced(vbd).catch(() => false))) continue;
    notes.push(
      `another program wrote the disk ${vbd.name} while the domain was off; if an older state came back, ${hostNameOf(deps, newest.host)} has a copy of generation ${newest.generation}, of ${at}`,
    );
  }
  return notes;
}
