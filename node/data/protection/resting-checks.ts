/** Checks that decide whether a domain that is off gets a point. */

import { toType } from "../../../protocol/command-text.ts";
import type { Metadata } from "../../../storage/metadata.ts";
import type { DomainRecord } from "../../../storage/records.ts";
import { isReplaced } from "../../../storage/replaced-vbd.ts";

/**
 * Returns why the host's copy must not be overwritten: a disk was replaced, maybe by an older one. Call this before the
 * vbds are opened, because closing them records their new identities.
 */
export async function replacedProblem(
  { metadata, nameOf }: { metadata: Metadata; nameOf(host: string): Promise<string> },
  { id, name, vbds }: DomainRecord,
  host: string,
): Promise<string | undefined> {
  for (const vbd of await metadata.vbds.list(id)) {
    if (!vbds.some((each) => each.name === vbd.name) || !(await isReplaced(vbd).catch(() => false))) continue;
    const again = toType`sojourn protect ${name} --on ${await nameOf(host)}`;
    return `another program wrote the disk ${vbd.name}, so the copy may be newer; ${again} or a start of the domain overwrites the copy`;
  }
  return undefined;
}
