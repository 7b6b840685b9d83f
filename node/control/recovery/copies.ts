/**
 * Finds the hosts that have a copy of a VM, and orders the copies by age. It asks all live members. The VM's last
 * published record is not enough: it may be old, and it does not list copies from before an adoption (when a host took
 * the VM over without a migration).
 */

import type { DataSide } from "../../ipc/data-side.ts";
import type { HeldPoints } from "../../ipc/held-points.ts";
import { HostAsker } from "../peers/host-requests.ts";
import type { Links } from "../peers/links.ts";
import type { RecoveryAsker } from "./requests.ts";

export type Copy = {
  host: string;
  generation: number;
  /** The copy's newest recovery point. `end`: a migration left the copy behind. Absent if the host does not say. */
  point?: { name: string; atMs: number } | "end";
  /** Bytes known to be damaged and not yet repaired. Absent if the host does not report them. */
  damagedBytes?: number;
};

export type PointsDeps = {
  /** Asks a host, which may be this one, for its recovery points of the VM. */
  pointsOf(host: string, domain: string, signal: AbortSignal): Promise<HeldPoints>;
};

export type CopiesDeps = PointsDeps & {
  asker: Pick<RecoveryAsker, "custody">;
  /** The live members, without this host. */
  living(): readonly string[];
  /** Returns the hosts with a copy, according to the VM's last published record, the newest copy first. */
  copiesOf(domain: string): readonly string[];
};

const ANSWER_WITHIN_MS = 3_000;
/** Maximum number of hosts asked; those with a known copy come first. */
const ASKED_MAX = 64;

/** Makes `pointsOf` for a running daemon. */
export function pointsAsker(deps: {
  self: string;
  links: Links;
  data(): { replication: Pick<DataSide["replication"], "heldPoints"> };
}): PointsDeps["pointsOf"] {
  return async (host, domain, signal) =>
    host === deps.self
      ? deps.data().replication.heldPoints(domain)
      : new HostAsker(deps.links, host).ask("points", { domain }, signal);
}

/**
 * Returns the complete copies of the hosts that answer, the newest first. `silent`: the hosts that are known to have a
 * copy, and are down or do not answer.
 */
export async function surveyCopies(
  deps: CopiesDeps,
  domain: string,
): Promise<{ copies: Copy[]; silent: string[] }> {
  const alive = new Set(deps.living());
  const known = deps.copiesOf(domain);
  const asked = [...new Set([...known.filter((host) => alive.has(host)), ...alive])].slice(0, ASKED_MAX);
  const signal = AbortSignal.timeout(ANSWER_WITHIN_MS);
  const answered = new Set<string>();
  const copies = await Promise.all(
    asked.map(async (host) => {
      const answer = await deps.asker.custody(host, domain, signal).catch(() => undefined);
      if (answer !== undefined) answered.add(host);
      const generation = answer?.testimony.replica;
      return generation === undefined ? [] : ((await datedCopy(deps, domain, { host, generation })) ?? []);
    }),
  );
  return {
    copies: copies.flat().toSorted((a, b) => compareCopies(b, a)),
    silent: known.filter((host) => !answered.has(host)),
  };
}

/** Adds the newest recovery point to a copy. Returns undefined if another program has changed the copy. */
export async function datedCopy(deps: PointsDeps, domain: string, copy: Copy): Promise<Copy | undefined> {
  const signal = AbortSignal.timeout(ANSWER_WITHIN_MS);
  const held = await deps.pointsOf(copy.host, domain, signal).catch(() => undefined);
  if (held === undefined) return copy;
  const [newest] = held.points;
  if (newest?.isChanged) return undefined;
  const told = { ...copy, ...(held.damagedBytes !== undefined && { damagedBytes: held.damagedBytes }) };
  if (newest === undefined || newest.name.endsWith(".end")) return { ...told, point: "end" };
  return { ...told, point: { name: newest.name, atMs: newest.atMs } };
}

/**
 * Positive if `a` is newer than `b`. The recovery points of one generation are ordered by time, and not by number: one
 * host's clock has dated them all, and that host repeats numbers after a restore of its data folder.
 */
export function compareCopies(a: Copy, b: Copy): number {
  if (a.generation !== b.generation) return a.generation - b.generation;
  if (a.point === undefined || b.point === undefined) return 0;
  if (a.point === "end" || b.point === "end") return Number(a.point === "end") - Number(b.point === "end");
  return a.point.atMs - b.point.atMs;
}

/**
 * Whether to prefer `other` because `copy` is damaged. `other` must be intact and of the same or a later generation,
 * since a copy left behind by a migration may be months old.
 */
export function isPassedOver(copy: Copy, other: Copy): boolean {
  return (copy.damagedBytes ?? 0) > 0 && other.damagedBytes === 0 && other.generation >= copy.generation;
}

/** Says how new a copy is: "of generation 7", or "of generation 7, at point 7.412 of 2026-03-01 03:12:05 UTC". */
export function describeCopy({ generation, point }: Copy): string {
  const at = typeof point === "object" ? `, at point ${point.name} of ${timeOf(point.atMs)}` : "";
  return `of generation ${generation}${at}`;
}

export function timeOf(ms: number): string {
  return `${new Date(ms).toISOString().slice(0, 19).replace("T", " ")} UTC`;
}
