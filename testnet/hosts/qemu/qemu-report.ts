/** The output of `npm run testnet -- qemu`: one line of JSON per migration for programs, a table for people. */

import { formatDuration } from "../../../node/cli/format.ts";
import { type Column, formatTable } from "../../../node/cli/output.ts";
import type { HopReport } from "../../../node/contract/api.ts";
import { formatForecastQuality } from "../../harness/figures/forecast-quality.ts";
import { failuresOf, GUEST_ERRORS, HOP } from "../../harness/figures/hop-columns.ts";
import { formatStages, type PauseReport } from "../../harness/figures/pause-stages.ts";
import { quantile } from "../../harness/figures/statistics.ts";
import type { Check } from "../../labs/tour/checks.ts";
import type { MemoryHop } from "./plain-guest.ts";
import { CIPHER } from "./tls-keys.ts";

/**
 * The result of one migration. `pauseMs` is the time from QEMU's STOP event at the source to its RESUME event at the
 * destination.
 */
export type QemuHop = HopReport &
  PauseReport & {
    hop: number;
    /** The longest time in which the guest sent nothing on the network during the migration. */
    packetBlackoutMs: number;
    packetsLost: number;
    announcements: number;
    guestErrors: number;
    checks: readonly Check[];
  };

/**
 * The pauses of guests that migrate without their disks. `beyondMs` is how much longer, in the median, a guest pauses
 * whose disks move with it.
 */
type MemoryOnly = { p50: number; p99: number; max: number; beyondMs: number };

export type Baseline = {
  plain: readonly MemoryHop[];
  encrypted: readonly MemoryHop[];
  shared: readonly Pick<PauseReport, "pauseMs">[];
};

export type QemuSummary = {
  ok: boolean;
  failed: readonly string[];
  checks: readonly Check[];
  hops: number;
  pauseMs: { p50: number; p99: number; max: number };
  packetBlackoutMs: { p50: number; max: number };
  /** The part of the pause that Sojourn causes. The rest is QEMU's own work. */
  oursMs: { p50: number; p99: number };
  /**
   * The pauses of other guests of the same kind whose disks do not move, because all hosts can reach them. `shared`:
   * migrated by Sojourn. `plain`: by QEMU alone, without encryption. `encrypted`: by QEMU alone, over TLS.
   */
  memoryOnly?: { shared: MemoryOnly; plain: MemoryOnly; encrypted: MemoryOnly };
  guestErrors: number;
  fsck: string;
  files: number;
  qemuVersion: string;
  elapsedMs: number;
};

const COLUMNS: readonly Column<QemuHop>[] = [
  ...[HOP.hop, HOP.generation, HOP.rung, HOP.diskSent, HOP.changed, HOP.memory],
  { title: "PAUSE", align: "right", cell: ({ pauseMs }) => formatDuration(pauseMs) },
  { title: "BLACKOUT", align: "right", cell: ({ packetBlackoutMs }) => formatDuration(packetBlackoutMs) },
  ...[HOP.total, HOP.postCopy, GUEST_ERRORS],
];

export function summaryOf(
  hops: readonly QemuHop[],
  {
    baseline,
    ...end
  }: Pick<QemuSummary, "fsck" | "files" | "checks" | "elapsedMs" | "qemuVersion"> & {
    baseline?: Baseline;
  },
): QemuSummary {
  const failed = failuresOf(hops, end.checks);
  const pauses = hops.map(({ pauseMs }) => pauseMs);
  const p50 = quantile(pauses, 0.5);
  const ours = hops.map(({ oursMs }) => oursMs);
  const beside = (memory: readonly Pick<MemoryHop, "pauseMs">[]): MemoryOnly => {
    const without = memory.map(({ pauseMs }) => pauseMs);
    const median = quantile(without, 0.5);
    return { p50: median, p99: quantile(without, 0.99), max: Math.max(...without), beyondMs: p50 - median };
  };
  const blackouts = hops.map(({ packetBlackoutMs }) => packetBlackoutMs);
  return {
    ...end,
    ok: failed.length === 0,
    failed,
    hops: hops.length,
    pauseMs: { p50, p99: quantile(pauses, 0.99), max: Math.max(...pauses) },
    oursMs: { p50: quantile(ours, 0.5), p99: quantile(ours, 0.99) },
    packetBlackoutMs: { p50: quantile(blackouts, 0.5), max: Math.max(...blackouts) },
    ...(baseline && {
      memoryOnly: {
        shared: beside(baseline.shared),
        plain: beside(baseline.plain),
        encrypted: beside(baseline.encrypted),
      },
    }),
    guestErrors: hops.at(-1)?.guestErrors ?? Number.NaN,
  };
}

export function formatQemuRun(hops: readonly QemuHop[], summary: QemuSummary): string {
  const { pauseMs, oursMs, packetBlackoutMs, fsck, files, guestErrors, qemuVersion } = summary;
  const { memoryOnly } = summary;
  const beside = (how: string, { p50, p99, max, beyondMs }: MemoryOnly): string =>
    `memory alone, ${how}: pause p50 ${ms(p50)}, p99 ${ms(p99)}, max ${ms(max)}; with its disks by us ${ms(beyondMs)} more\n`;
  return [
    formatTable(COLUMNS, hops),
    formatForecastQuality(hops),
    `\n${formatStages(hops, "QEMU")}\n`,
    `QEMU ${qemuVersion}: pause p50 ${ms(pauseMs.p50)}, p99 ${ms(pauseMs.p99)}, max ${ms(pauseMs.max)}; `,
    `of it ours p50 ${ms(oursMs.p50)}, p99 ${ms(oursMs.p99)}\n`,
    ...(memoryOnly === undefined
      ? []
      : [
          beside("by us", memoryOnly.shared),
          beside(`by QEMU alone over TLS (${CIPHER}, one connection)`, memoryOnly.encrypted),
          beside("by QEMU alone in the clear", memoryOnly.plain),
        ]),
    `packet blackout p50 ${formatDuration(packetBlackoutMs.p50)}, max ${formatDuration(packetBlackoutMs.max)}; `,
    `guest errors ${guestErrors}; fsck ${fsck === "" ? "clean" : fsck.split("\n").at(-1)}; ${files} files equal.\n`,
  ].join("");
}

function ms(value: number): string {
  return `${value.toFixed(1)} ms`;
}
