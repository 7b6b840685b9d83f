/** The one form in which every feature lists what `sojourn purge` may delete. */

import { lstat } from "node:fs/promises";
import { unlessMissing } from "../../../../storage/files/missing.ts";
import type { LeftOver, Purged } from "../../../ipc/data-side.ts";

/** In the order of deletion: `unknown-vm` takes the VM's last records along, and a layer stays while a disk names it. */
const KINDS = [
  "replaced-state",
  "replaced-blocks",
  "set-aside",
  "points",
  "kept-memory",
  "aside-disk",
  "kept-copy",
  "former-disk",
  "unknown-vm",
  "layers",
] as const;

export type LeftOverItem = {
  kind: (typeof KINDS)[number];
  domain: string;
  /** The files that `purge` lists. Empty if only a record is left. */
  files: readonly Omit<LeftOver, "domain">[];
  /** Deletes the files, and forgets them. Returns the paths that may have stayed, such as those that the gate keeps. */
  remove(): Promise<readonly string[]>;
};

export function filesIn(items: readonly LeftOverItem[]): LeftOver[] {
  return items.flatMap(({ domain, files }) => files.map((file) => ({ domain, ...file })));
}

/** Deletes the items of one VM. The caller has listed them under the VM's lock, and still holds it. */
export async function removeItems(items: readonly LeftOverItem[], domain: string): Promise<Purged> {
  const own = items.filter((item) => item.domain === domain);
  const left = new Set<string>();
  for (const item of own.toSorted((a, b) => KINDS.indexOf(a.kind) - KINDS.indexOf(b.kind)))
    for (const path of await item.remove()) if (await lstat(path).catch(unlessMissing)) left.add(path);
  return { removed: filesIn(own).filter(({ path }) => !left.has(path)), left: [...left] };
}
