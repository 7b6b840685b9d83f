/** Finds out which doubts still concern this host's disks of a VM, by reading their blocks (CHECKS.md §24.9). */

import type { BlockIndex } from "../../../protocol/units.ts";
import { hasMigration } from "../../../storage/metadata/journal-queries.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { SUM_UNKNOWN } from "../../../storage/sums/block-sum.ts";
import type { Finding } from "../../contract/schemas/checks.ts";
import type { DataDeps } from "../deps.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Doubts } from "./doubts.ts";
import { addFinding } from "./findings.ts";
import { sumsIn } from "./matching-blocks.ts";
import type { Doubt } from "./requests.ts";

type Deps = DataDeps<"self" | "metadata"> & { domains: HostDomains; doubts: Doubts };

/** `hasLiveSide`: this host has the doubted bytes, or cannot tell. Otherwise it has the other side's. */
export type OpenDoubt = Doubt & { hasLiveSide: boolean };

/** On the VM's host, also ends the doubts about blocks that have been overwritten. */
export async function openDoubts(deps: Deps, domain: string): Promise<OpenDoubt[]> {
  const { doubts, metadata, self } = deps;
  const known = doubts.of(domain);
  const record = known.length === 0 ? undefined : await metadata.domains.get(domain);
  if (record === undefined) return [];
  // Ignore the error: if the disks cannot be read, nothing shows that a doubt has ended.
  const found = await presentSums(deps, record, known).catch(() => undefined);
  if (found === undefined) return known.map((doubt) => ({ ...doubt, hasLiveSide: true }));
  const isHere = record.owner === self;
  const { generation } = record;
  const open = new Map<Doubt, OpenDoubt>();
  for (const doubt of known) {
    const sum = found.get(doubt.disk)?.get(doubt.block);
    const hasLiveSide = sum === doubt.liveSum || sum === SUM_UNKNOWN;
    // Within one generation only a write brings the other side. A change of hosts does too, but decides nothing.
    const isWritten = isHere && (doubt.generation === generation || doubts.wasPutBack(record, doubt));
    if (hasLiveSide || (sum === doubt.otherSum && !isWritten)) open.set(doubt, { ...doubt, hasLiveSide });
  }
  const read = new Set(known);
  const updated = (doubt: Doubt): Doubt[] => {
    if (!read.has(doubt)) return [doubt];
    if (!open.has(doubt)) return [];
    return [open.get(doubt)!.hasLiveSide ? { ...doubt, generation } : doubt];
  };
  if (isHere)
    await doubts.change(domain, (list) => list && { ...list, doubts: list.doubts.flatMap(updated) });
  return [...open.values()];
}

/** Returns one finding for each disk. */
export function findingsOfDoubts(doubts: readonly Doubt[]): Finding[] {
  const findings: Finding[] = [];
  for (const [disk, some] of Map.groupBy(doubts, ({ disk }) => disk)) {
    const blocks = [...new Set(some.map(({ block }) => block))].sort((a, b) => a - b);
    addFinding(findings, { kind: "conflict", disk }, blocks);
  }
  return findings;
}

/** Returns the checksums that the blocks have now, by disk; undefined while the files may lack blocks. */
async function presentSums(
  { domains, metadata }: Deps,
  record: DomainRecord,
  doubts: readonly Doubt[],
): Promise<Map<string, Map<BlockIndex, number>> | undefined> {
  const isMoving = async (): Promise<boolean> =>
    domains.jobs.isMoving(record.id) || (await hasMigration(metadata, "holdsOwnDisks", record.id));
  if (await isMoving()) return undefined;
  const found = new Map<string, Map<BlockIndex, number>>();
  for (const file of await domains.vbds.filesOf(record)) {
    const blocks = doubts.filter(({ disk }) => disk === file.name).map(({ block }) => block);
    if (blocks.length > 0) found.set(file.name, await sumsIn(file, blocks));
  }
  return (await isMoving()) ? undefined : found;
}
