/**
 * Splits the pause of a guest into stages. Their limits are lines in the logs of the two daemons: phases of the migration, and
 * what the hypervisor does.
 */

import { type Column, formatTable } from "../../../node/cli/output.ts";
import { quantile } from "./statistics.ts";

type End = "source" | "destination";

/** Describes the log line at which a stage ends. */
export type Mark = { end: End; event?: string; status?: string; phase?: string; message?: string };

/** Whose work it is. `hypervisor`: a migration of the memory alone has it, too. `ours`: what Sojourn adds. */
export type StageOwner = "hypervisor" | "ours";

export type StageKind = { name: string; owner: StageOwner; until: Mark };

export type Stage = { name: string; owner: StageOwner; ms: number };

export type PauseReport = { pauseMs: number; oursMs: number; stages: readonly Stage[] };

export type Line = {
  time: string;
  message: string;
  event?: string;
  status?: string;
  to?: string;
  /** More precise than `time`, if the hypervisor has told it. */
  atMs?: number;
};

/** The precision of the times in Sojourn's log, which are whole milliseconds. Events of QEMU are more precise. */
const CLOCK_MS = 1;

/**
 * Returns the stages of a pause that began at `beginMs`. Both hosts work at the same time, so a moment may come before the
 * previous one; that stage then has length 0. Throws if a line is missing.
 */
export function splitPause(
  kinds: readonly StageKind[],
  lines: Record<End, readonly Line[]>,
  beginMs: number,
): PauseReport {
  let beforeMs = beginMs;
  const stages = kinds.map(({ name, owner, until }): Stage => {
    const moments = lines[until.end].filter((line) => fits(line, until)).map(timeOf);
    const atMs = moments.find((time) => time >= beginMs - CLOCK_MS);
    if (atMs === undefined) throw new Error(`the log of the ${until.end} lacks: ${name}`);
    const ms = Math.max(0, atMs - beforeMs);
    beforeMs = Math.max(beforeMs, atMs);
    return { name, owner, ms };
  });
  const oursMs = stages.reduce((sum, { owner, ms }) => sum + (owner === "ours" ? ms : 0), 0);
  return { pauseMs: beforeMs - beginMs, oursMs, stages };
}

/** Prints the stages of several pauses, which all have the same ones. `hypervisor` is its name. */
export function formatStages(pauses: readonly Pick<PauseReport, "stages">[], hypervisor: string): string {
  const rows = (pauses[0]?.stages ?? []).map(({ name, owner }, index) => {
    return { name, owner, ms: pauses.map(({ stages }) => stages[index]!.ms) };
  });
  const columns: readonly Column<(typeof rows)[number]>[] = [
    { title: "STAGE OF THE PAUSE", cell: ({ name }) => name },
    { title: "WHOSE", cell: ({ owner }) => (owner === "hypervisor" ? `${hypervisor}'s` : "ours") },
    { title: "P50 MS", align: "right", cell: ({ ms }) => quantile(ms, 0.5).toFixed(1) },
    { title: "P99 MS", align: "right", cell: ({ ms }) => quantile(ms, 0.99).toFixed(1) },
  ];
  return formatTable(columns, rows);
}

/** Returns the lines of a daemon's log that tell of this domain's migration and of its machine. */
export function linesAbout(domain: string, log: string): Line[] {
  return log
    .split("\n")
    .filter((line) => KNOWN.test(line) && line.includes(domain))
    .map((line) => JSON.parse(line) as Line);
}

const KNOWN =
  /"message":"(?:phase changed|the guest's machine|disks exported|the stream of xl is whole|xl has received the VM)"/;

export function fits(line: Line, { event, status, phase, message }: Mark): boolean {
  if (event !== undefined) return line.event === event && (status === undefined || line.status === status);
  if (phase !== undefined) return line.message === "phase changed" && line.to === phase;
  return line.message === message;
}

export function timeOf({ atMs, time }: Line): number {
  return atMs ?? Date.parse(time);
}
