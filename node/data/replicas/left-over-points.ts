/** Finds and deletes the recovery points that `sojourn purge` offers: those that are damaged, or that no replication asks for. */

import { existsSync } from "node:fs";
import { isSameState, nameOfState, wantedOf } from "../../../protocol/points/kept.ts";
import { NOBODY } from "../../../protocol/recovery.ts";
import { occupiedBytes } from "../../../storage/files/path-size.ts";
import type { HeldState, KeptPointsRecord, OlderState } from "../../../storage/metadata/point-records.ts";
import { presentPoint } from "../../../storage/metadata/point-repository.ts";
import type { VbdRecord } from "../../../storage/metadata/records.ts";
import type { Finding } from "../../contract/schemas/checks.ts";
import type { LeftOver } from "../../ipc/data-side.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { CopyStateDeps } from "./copy-state.ts";
import type { KeptPoints } from "./kept-points.ts";

export type LeftOverDeps = CopyStateDeps & {
  kept: KeptPoints;
  domains: Pick<HostDomains, "hypervisor">;
  /** Returns what the last check of this host's replica has found. */
  findingsOf?(domain: string): readonly Finding[];
};

/** The data of one replica that `purge` may delete. */
export type Unwanted = {
  held: KeptPointsRecord | undefined;
  isScheduled: boolean;
  isGivenUp(state: HeldState): boolean;
  /** The older points that a check has found damaged. `held` lacks those whose undo log is missing. */
  damaged: readonly OlderState[];
  /** Set if nothing in the replica's own files is wanted any more. The text says why. */
  whole?: string;
  /** The name of the undo logs of a point that was interrupted, and will not be continued. */
  cutShort?: string;
};

export async function unwantedOf(
  { metadata, self, kept, clock, findingsOf }: LeftOverDeps,
  domain: string,
): Promise<Unwanted> {
  const held = await kept.held(domain);
  const schedule = (await metadata.terms.get(domain))?.schedules.find(({ host }) => host === self);
  const isScheduled = schedule?.everyMs !== undefined;
  const keep = isScheduled ? (schedule.keep ?? 1) : 1;
  const wanted = wantedOf(held?.older ?? [], { keep, nowMs: clock.wallMs() }).map(({ atMs }) => atMs);
  const stored = await metadata.keptPoints.get(domain);
  const isCurrent = held !== undefined && stored !== undefined && isSameState(stored.newest, held.newest);
  const damaged = isCurrent ? damagedAmong(stored.older, findingsOf?.(domain) ?? []) : [];
  const isUnwanted = (state: HeldState): boolean =>
    !wanted.includes(state.atMs) || damaged.some((each) => isSameState(each, state));
  const givenUp = (held === undefined ? [] : [held.newest, ...held.older]).filter(
    (state) => state.ownEndUntilMs !== undefined || (state !== held?.newest && isUnwanted(state)),
  );
  // Name the states, so that a point which arrives before the deletion is not among them.
  const isGivenUp = (state: HeldState): boolean => givenUp.some((each) => isSameState(each, state));
  const older = { held, isScheduled, isGivenUp, damaged };
  // After a repair or a new key, the replica may be the VM's only disks, and waits for `recover --adopt`.
  if ((await metadata.domains.get(domain))?.owner === NOBODY) return { ...older, isGivenUp: () => false };
  if (held?.newest.ownEndUntilMs !== undefined && held.older.length === 0)
    return { ...older, whole: reasonOf(held.newest, isScheduled) };
  const { arriving } = (await presentPoint(metadata, { domain, self })) ?? {};
  if (arriving === undefined || schedule === undefined || isScheduled) return older;
  if (held !== undefined) return { ...older, cutShort: arriving.undo };
  return { ...older, whole: "an incomplete first replica; its replication has ended" };
}

/** A finding without blocks is about a whole undo log, which all older points need too. */
function damagedAmong(older: readonly OlderState[], findings: readonly Finding[]): OlderState[] {
  const about = (state: OlderState): Finding[] =>
    findings.filter(({ point }) => point === nameOfState(state));
  const firstLost = older.findIndex((state) => about(state).some(({ bytes }) => bytes === 0));
  return older.filter((state, index) => about(state).length > 0 || (firstLost >= 0 && index > firstLost));
}

export async function leftOverPoints(
  deps: LeftOverDeps,
  domain: string,
  { held, isScheduled, isGivenUp, damaged, whole, cutShort }: Unwanted,
): Promise<Omit<LeftOver, "domain">[]> {
  const { paths } = deps;
  const found: Omit<LeftOver, "domain" | "bytes">[] = [];
  for (const state of held?.older.filter(isGivenUp) ?? []) {
    if (damaged.some((each) => isSameState(each, state))) continue;
    const facts = { generation: generationOf(state), reason: reasonOf(state, isScheduled) };
    for (const { vbd } of state.logs) found.push({ path: paths.undoLog(domain, vbd, state.undo), ...facts });
  }
  for (const { name, path, isOwn } of whole === undefined && cutShort === undefined
    ? []
    : await filesOf(deps, domain)) {
    if (whole !== undefined) {
      found.push({
        path,
        generation: generationOf(held?.newest),
        reason: whole,
        ...(!isOwn && { stays: true }),
      });
    } else {
      const reason = "an incomplete recovery point; its replication has ended";
      found.push({ path: paths.undoLog(domain, name, cutShort!), generation: 0, reason });
    }
  }
  // The older points need the files of a last state, which then only stops being kept.
  if (held !== undefined && whole === undefined && isGivenUp(held.newest)) {
    const facts = { generation: generationOf(held.newest), reason: reasonOf(held.newest, isScheduled) };
    for (const { path } of await filesOf(deps, domain)) found.push({ path, ...facts, stays: true });
  }
  // List a damaged point even if its log is missing: only a purge ends the reports about it.
  const ofDamaged = damaged.flatMap((state) =>
    state.logs.map(({ vbd }) => ({
      path: paths.undoLog(domain, vbd, state.undo),
      generation: generationOf(state),
      reason: `point ${nameOfState(state)}, which is damaged`,
    })),
  );
  return [...found.filter(({ path }) => existsSync(path)), ...ofDamaged].map((file) => ({
    ...file,
    bytes: existsSync(file.path) ? occupiedBytes(file.path) : 0,
  }));
}

/**
 * Forgets what the replica contains, and deletes its files. Files that Sojourn did not create stay, as do those
 * that the gate keeps. They are returned. No point may arrive meanwhile.
 */
export async function discardReplica(deps: LeftOverDeps, domain: string): Promise<string[]> {
  const { kept, self, clock } = deps;
  const label = { domain, host: self, generation: 0, updatedAt: clock.wallMs() };
  await kept.commit(domain, { replicas: [{ ...label, state: "unknown", reason: "the replica was purged" }] });
  const left: string[] = [];
  for (const file of await filesOf(deps, domain))
    if (!(await deps.domains.vbds.gate.remove(file))) left.push(file.path);
  return left;
}

async function filesOf(
  { metadata, domains }: LeftOverDeps,
  domain: string,
): Promise<(VbdRecord & { isOwn: boolean })[]> {
  const record = await metadata.domains.get(domain);
  if (record === undefined) return [];
  return (await domains.vbds.vbdsOf(record)).map((vbd) => ({ ...vbd, isOwn: domains.vbds.gate.isOwn(vbd) }));
}

function generationOf(state: HeldState | undefined): number {
  return state?.point?.generation ?? state?.generation ?? 0;
}

function reasonOf(state: HeldState, isScheduled: boolean): string {
  const { ownEndUntilMs, isLaterState } = state;
  const point = `point ${nameOfState(state)}`;
  if (ownEndUntilMs === undefined)
    return `${point}, ${isScheduled ? "beyond --keep" : "of a replication that has ended"}`;
  const what = isLaterState
    ? "which may be later than the VM's own state"
    : "this host's last state before another host adopted the VM";
  return `${point}, ${what}, kept until ${new Date(ownEndUntilMs).toISOString().slice(0, 10)}`;
}
