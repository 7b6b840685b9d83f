/** Reports this host's copies with the results of their checks. Leaves out damage that has gone since. */

import { isSameState, nameOfState } from "../../../protocol/points/kept.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { presentAmong } from "../../../storage/files/hanging-disks.ts";
import { presentPoint } from "../../../storage/metadata/point-repository.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { IN_DOUBT, withoutRepeatedDoubts } from "../../contract/check-words.ts";
import { type CopyCheck, FINDINGS_MAX, type Finding } from "../../contract/schemas/checks.ts";
import type { DataDeps } from "../deps.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { heldStates } from "../replicas/copy-state.ts";
import type { CheckResults, CopyName, Result } from "./check-results.ts";
import type { Doubts } from "./doubts.ts";
import { UNMENDED, verdictOf } from "./findings.ts";
import { conflictsOf, domainsWithKeptBlocks } from "./kept-blocks.ts";
import { findingsOfDoubts } from "./open-doubts.ts";

type Deps = DataDeps<"self" | "hostName" | "metadata" | "paths"> & {
  domains: HostDomains;
  results: CheckResults;
  doubts: Doubts;
};
type Facts = Pick<CopyCheck, "kind" | "findings" | "unknownBytes">;

const NO_POINT = "it has no complete recovery point yet";

export async function allRows(deps: Deps): Promise<CopyCheck[]> {
  const { metadata, self, results, paths } = deps;
  const labels = (await metadata.replicas.list()).filter(({ host }) => host === self);
  const known = [...labels, ...results.all()].map(({ domain }) => domain);
  const domains = new Set([...known, ...deps.doubts.domains, ...(await domainsWithKeptBlocks(paths))]);
  return (await Promise.all([...domains].map((domain) => rowsOf(deps, domain)))).flat();
}

export async function rowsOf(deps: Deps, domain: string): Promise<CopyCheck[]> {
  const record = await deps.metadata.domains.get(domain);
  if (record === undefined) return [];
  const stored = deps.results
    .all()
    .filter((each) => each.domain === domain && each.kind !== "replica" && each.kind !== "live");
  const present = await presentAmong(stored.flatMap(({ path }) => path ?? []));
  const others = stored.filter(({ path }) => path === undefined || present.includes(path));
  return withoutRepeatedDoubts([
    ...(await liveRows(deps, record)),
    ...doubtRows(deps, record),
    ...(await replicaRows(deps, record)),
    ...others.map((result) =>
      rowOf(deps, record, result, { kind: result.kind, findings: findingsOf(result) }),
    ),
  ]);
}

/** Like `rowsOf`, after a check of `copies`. Also names a replica that could not be read because it is incomplete. */
export async function rowsAfter(
  deps: Deps,
  domain: string,
  copies: readonly CopyName[],
): Promise<CopyCheck[]> {
  const { metadata, self } = deps;
  const [rows, record] = [await rowsOf(deps, domain), await metadata.domains.get(domain)];
  if (record === undefined || rows.some(isCopyOfDisks)) return rows;
  const unchecked = rowOf(deps, record, undefined, { kind: "replica", findings: [] });
  if (copies.some(({ kind }) => kind === "replica")) {
    const reason = deps.results.of({ domain, kind: "replica" })?.failure?.reason;
    return [...rows, { ...unchecked, problem: reason ?? "it was replaced during the check" }];
  }
  const schedule = (await metadata.terms.get(domain))?.schedules.find(({ host }) => host === self);
  const isAwaited = schedule === undefined || schedule.everyMs !== undefined;
  const isIncomplete =
    record.owner !== self && (await presentPoint(metadata, { domain, self })) !== undefined;
  return isAwaited && isIncomplete ? [...rows, { ...unchecked, problem: NO_POINT }] : rows;
}

/** Completes the rows of a host that gets recovery points: it may have no replica, or not know the VM at all. */
export function withMissingReplica(
  rows: readonly CopyCheck[],
  about: Pick<CopyCheck, "domain" | "name" | "hostName">,
): CopyCheck[] {
  if (rows.some(isCopyOfDisks)) return [...rows];
  return [...rows, { ...about, kind: "replica", verdict: "not-checked", findings: [], problem: NO_POINT }];
}

function isCopyOfDisks({ kind }: CopyCheck): boolean {
  return kind === "replica" || kind === "old-copy";
}

/** Returns the report rows for live disks. Damage that the guest may have read is listed even after the VM has left. */
async function liveRows(deps: Deps, record: DomainRecord): Promise<CopyCheck[]> {
  const result = deps.results.of({ domain: record.id, kind: "live" });
  const isHere = record.owner === deps.self;
  const findings = isHere
    ? [...(await conflictsOf(deps.paths, record.id)), ...(result?.exposed ?? []), ...findingsOf(result)]
    : exposureOf(result);
  return findings.length > 0 || (isHere && result)
    ? [rowOf(deps, record, result, { kind: "live", findings })]
    : [];
}

/** Returns a row for the open doubts of this host's VM. The host that has found them may be down. */
function doubtRows(deps: Deps, record: DomainRecord): CopyCheck[] {
  const findings = record.owner === deps.self ? findingsOfDoubts(deps.doubts.of(record.id)) : [];
  return findings.length === 0
    ? []
    : [{ ...rowOf(deps, record, undefined, { kind: "live", findings }), label: IN_DOUBT }];
}

/** Returns the damage of live disks that a guest may have read. */
export function exposureOf(result: Result | undefined): Finding[] {
  return [...(result?.exposed ?? []), ...findingsOf(result).filter(({ kind }) => kind === "damaged")];
}

async function replicaRows(deps: Deps, record: DomainRecord): Promise<CopyCheck[]> {
  const { metadata, domains, paths, results } = deps;
  const { id: domain } = record;
  const [held, conflicts] = await Promise.all([heldStates(deps, domain), conflictsOf(paths, domain)]);
  // A conflict outlasts its copy, for example if that was purged.
  if (held === undefined)
    return conflicts.length === 0 || record.owner === deps.self
      ? []
      : [rowOf(deps, record, undefined, { kind: "old-copy", findings: conflicts })];
  const result = results.of({ domain, kind: "replica" });
  const [sums, kept] = await Promise.all([
    domains.vbds.sums.summary(domain),
    metadata.keptPoints.get(domain),
  ]);
  const older =
    kept !== undefined && isSameState(kept.newest, held.newest) ? kept.older.map(nameOfState) : [];
  const isStill = ({ kind, disk, point, reason }: Finding): boolean => {
    if (point !== undefined) return older.includes(point);
    const now = sums.find(({ name }) => name === disk);
    return (
      kind !== "damaged" ||
      reason !== UNMENDED ||
      now?.damagedBlocks !== 0 ||
      now.unknownBlocks === now.blocks
    );
  };
  const findings = [...conflicts, ...findingsOf(result).filter(isStill)];
  for (const { name: disk, damagedBlocks } of sums) {
    const isTold = findings.some((each) => each.kind === "damaged" && each.disk === disk && !each.point);
    if (damagedBlocks > 0 && !isTold)
      findings.push({ kind: "damaged", disk, bytes: damagedBlocks * BLOCK_SIZE_BYTES, ranges: [] });
  }
  const unknownBytes = sums.reduce((sum, { unknownBlocks }) => sum + unknownBlocks * BLOCK_SIZE_BYTES, 0);
  return [
    rowOf(deps, record, result, { kind: held.newest.point ? "replica" : "old-copy", findings, unknownBytes }),
  ];
}

/** Merges the last check's findings with an unfinished check's. After a failure, omits the earlier repairs. */
function findingsOf({ last, position, failure }: Partial<Result> = {}): Finding[] {
  const isOver = ({ kind }: Finding): boolean =>
    failure !== undefined && (kind === "mended" || kind === "sums-renewed");
  const all = [
    ...(last?.findings ?? []).filter((finding) => !isOver(finding)),
    ...(position?.tally.findings ?? []),
  ];
  return [
    ...new Map(all.map((each) => [`${each.kind} ${each.disk} ${each.point} ${each.reason}`, each])).values(),
  ];
}

function rowOf(
  { hostName }: Deps,
  { id, name }: DomainRecord,
  result: Result | undefined,
  facts: Facts,
): CopyCheck {
  const { label, last, failure } = result ?? {};
  const problem = failure?.reason ?? last?.problem;
  return {
    domain: id,
    name,
    hostName,
    ...(label !== undefined && { label }),
    verdict: verdictOf(facts.findings, { isChecked: last !== undefined && failure === undefined }),
    ...(last && {
      checkedAt: new Date(last.atMs).toISOString(),
      readBytes: last.readBytes,
      unknownBytes: last.unknownBytes,
    }),
    ...(last?.comparedBytes !== undefined && { comparedBytes: last.comparedBytes }),
    ...facts,
    findings: facts.findings.slice(0, FINDINGS_MAX),
    ...(problem !== undefined && { problem }),
    ...(last !== undefined && last.notes.length > 0 && { notes: last.notes }),
  };
}
