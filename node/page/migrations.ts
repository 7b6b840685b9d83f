/** Turns the numbers of a migration into texts and values for people who wait for its end. */

import type { Migration, Progress } from "../contract/api.ts";
import { clock, size, span } from "./words.ts";

/** The address of the list of the newest migrations. Events from the daemon keep this list up to date. */
export const MIGRATIONS = "/migrations?limit=100";

/**
 * The phases of a migration in their order, as the paper on which Sojourn is based names them. `states` are the
 * states of the protocol that belong to each phase.
 */
export const PHASES = [
  { title: "Pre-copy: disk", states: ["idle", "negotiating", "reconciling", "pre-copy"] },
  { title: "Pre-copy: memory", states: ["memory-copy", "restarting"] },
  { title: "Freeze-and-copy", states: ["freezing", "preparing", "handing-over"] },
  { title: "Post-copy", states: ["post-copy", "finishing"] },
] as const;

export function phaseOf({ phase }: Pick<Progress, "phase">): number {
  return PHASES.findIndex(({ states }) => (states as readonly string[]).includes(phase));
}

export function mayCancel(progress: Pick<Progress, "phase"> | undefined): boolean {
  return progress === undefined || phaseOf(progress) < 2;
}

const furthest = new Map<string, number>();

/**
 * Returns which part of the disk's data has been sent, from 0 to 1. The result for a migration never gets smaller.
 */
export function shareOf(migration: string, { sentBytes, totalBytes, phase }: Progress): number {
  const isKnown = phaseOf({ phase }) > 0 || phase === "pre-copy";
  const share = !isKnown || !totalBytes ? 0 : Math.min(1, sentBytes / totalBytes);
  const isOver = phase === "finishing" || phase === "completed";
  const shown = Math.max(furthest.get(migration) ?? 0, isOver ? 1 : share * 0.98);
  furthest.set(migration, shown);
  return shown;
}

export function leftOf({ progress, unheardSince, fromName }: Migration): string {
  if (unheardSince !== undefined) return `${fromName} does not answer`;
  if (progress === undefined) return "begins";
  const { phase, place, remainingBlocks, connected } = progress;
  const leftSeconds = progress.leftSeconds ?? progress.etaSeconds;
  if (phase === "waiting") return place === undefined ? "waits for its turn" : `waits, number ${place}`;
  if (!connected) return "waits for the link";
  if (phase === "restarting") return "being shut down";
  if (progress.memoryPass !== undefined) return `${size(progress.memoryPass.leftBytes)} of memory left`;
  if (phaseOf({ phase }) === 2) return "being handed over";
  if (phase !== "pre-copy" && phaseOf({ phase }) === 0) return "finds out what to send";
  const left = size(remainingBlocks * 4096);
  if (remainingBlocks === 0) return phase === "memory-copy" ? "memory is being sent" : "almost done";
  return leftSeconds === undefined ? `${left} of disk left` : `${span(Math.max(1, leftSeconds))} left`;
}

/** Returns a sentence that says where the VM is now, and whether the migration can still be cancelled. */
export function standing(migration: Migration): string {
  const { state, name, fromName, toName, progress, problem, domainIs, report, unheardSince } = migration;
  // The VM may have moved on since, so a migration that has ended is told in the past tense.
  if (state === "completed") {
    const guest = report?.wasOff ? ", and stayed off" : "";
    return `${name} arrived on ${toName}${guest}. ${fromName} kept its old copy.`;
  }
  if (state === "cancelled") return `Cancelled. ${name} stayed on ${fromName}, and what was sent was kept.`;
  if (state === "undecided")
    return `It is not known on which of the two hosts ${name} is. It stays frozen until that is settled.`;
  if (state === "failed") {
    const place = domainIs === "at-destination" ? toName : fromName;
    return `${name} was left on ${place}. ${problem?.message ?? ""}`;
  }
  if (unheardSince !== undefined)
    return `${fromName} has not answered since ${clock(unheardSince, { seconds: true })}, so it is not known how far this is.`;
  if (progress === undefined) return `${name} is on ${fromName}.`;
  if (progress.phase === "waiting") return `It waits for its turn, and stays on ${fromName} meanwhile.`;
  if (!progress.connected) return "It waits for the link. Nothing that arrived is sent again.";
  if (progress.phase === "restarting")
    return `It writes too much memory. It is shut down, and will boot on ${toName}.`;
  // A hypervisor makes its last passes after the freeze was asked for, while the guest still runs.
  const phase = progress.memoryPass === undefined ? phaseOf(progress) : 1;
  if (phase < 2)
    return `It stays on ${fromName} meanwhile. Up to the handover it can be cancelled without harm.`;
  if (phase === 2) return "It is being handed over.";
  if (progress.remainingBlocks === 0) return `It is on ${toName}, which has all of its disks.`;
  return `It is on ${toName}, and fetches the last ${size(progress.remainingBlocks * 4096)}. Keep both hosts up.`;
}
