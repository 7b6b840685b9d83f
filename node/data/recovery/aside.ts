/**
 * Keeps the disks of a VM that this host has to give up, because another host has adopted the VM (this host is
 * "fenced"). Renames the disks, so that Sojourn no longer writes to them.
 */

import { readdirSync, statSync } from "node:fs";
import { basename, dirname, join } from "node:path";
import { isPresent } from "../../../storage/files/missing.ts";
import type { DomainRecord, HistoryRecord } from "../../../storage/metadata/records.ts";
import type { DataDeps } from "../deps.ts";
import { newFileOf } from "../domains/copies/arriving-places.ts";
import type { HostDomains } from "../domains/host-domains.ts";

export type AsideDeps = DataDeps<"self" | "metadata" | "paths" | "clock"> & {
  domains: HostDomains;
};

/**
 * Renames the files first and then changes the records. If a crash comes in between, this host still claims the VM,
 * finds no files to export, and is fenced again. Returns the paths of the kept files.
 */
export async function setAside(
  { self, metadata, domains, paths, clock }: AsideDeps,
  known: DomainRecord,
  { domain, history }: { domain: DomainRecord; history: (files: readonly string[]) => HistoryRecord },
): Promise<string[]> {
  const now = clock.wallMs();
  const files: string[] = [];
  const vbds = [];
  const { gate } = domains.vbds;
  for (const record of await domains.vbds.vbdsOf(known)) {
    const { identity: _identity, ...vbd } = record;
    const isFile = isPresent(vbd.path) && statSync(vbd.path).isFile();
    const name = `${vbd.path}.aside-${known.generation}-`;
    const isRenamed = isFile && (await gate.rename(record, `${name}${now}`));
    files.push(isRenamed ? `${name}${now}` : (renamedBefore(name) ?? vbd.path));
    // A device cannot be renamed, nor may a file with other data. Both are safe, because a new copy gets its own file.
    const ownFile = newFileOf({ hypervisor: domains.hypervisor(known.hypervisor), paths }, known, vbd.name);
    vbds.push({ ...vbd, path: isPresent(ownFile) ? `${ownFile}.${now}` : ownFile });
  }
  const reason = `another host took the VM over; this host's disks are kept as ${files.join(", ")}`;
  const entries = (await metadata.journal.list()).filter((entry) => entry.domain === known.id);
  await metadata.journal.commit({
    domain,
    // Remove the VM's migrations from the journal in the same commit. Otherwise the next start of the daemon would
    // continue them, and run the guest.
    journalRemoved: entries.map(({ record }) => record.migration),
    vbds,
    replicas: [{ domain: known.id, host: self, generation: 0, updatedAt: now, state: "unknown", reason }],
    log: { domain: known.id, entries: [] },
    history: history(files),
  });
  // Ignore the error: the caller has to end the guest in any case.
  for (const vbd of vbds) await gate.expect(vbd).catch(() => undefined);
  return files;
}

/** Returns the file that an earlier, interrupted attempt renamed. */
function renamedBefore(name: string): string | undefined {
  const folder = dirname(name);
  if (!isPresent(folder)) return undefined;
  const found = readdirSync(folder).filter((each) => each.startsWith(basename(name)));
  return found.length === 0 ? undefined : join(folder, found.sort().at(-1)!);
}
