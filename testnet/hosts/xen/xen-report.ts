/** The output of `npm run testnet -- xen`: one line of JSON per migration for programs, a table for people. */

import { formatDuration } from "../../../node/cli/format.ts";
import { type Column, formatTable } from "../../../node/cli/output.ts";
import type { HopReport } from "../../../node/contract/api.ts";
import { failuresOf, GUEST_ERRORS, HOP } from "../../harness/figures/hop-columns.ts";
import { formatStages, type Stage } from "../../harness/figures/pause-stages.ts";
import { bytesMax, type Check } from "../../labs/tour/checks.ts";
import type { PlainXl } from "./plain-xl.ts";

export type XenHop = HopReport & {
  hop: number;
  guestErrors: number;
  /** The longest time in which no frame of the guest reached the network. It sends one every 50 ms. */
  packetBlackoutMs: number;
  /** Where that time went. */
  stages: readonly Stage[];
  /**
   * What xl reports at the source: how often it has sent the memory, and how long it took from the freeze to the end.
   */
  xen: Record<string, unknown>;
  checks: readonly Check[];
};

/** The result of a migration that was broken on purpose. */
export type XenBreak = {
  break: string;
  what: string;
  from: string;
  to: string;
  /** The host on which the domain runs now. `settledMs`: how long it took until all hosts agreed on that. */
  runsOn: string;
  settledMs: number;
  guestErrors: number;
  /** The different answers that `show` gave on the hosts until they agreed. */
  said: readonly string[];
  checks: readonly Check[];
};

export type XenSummary = {
  ok: boolean;
  failed: readonly string[];
  checks: readonly Check[];
  hops: number;
  guestErrors: number;
  fsck: string;
  xenVersion: string;
  elapsedMs: number;
  /** The pause and the duration of `xl migrate` alone, for a domain of the same size (`--beside-xl`). */
  plainXl?: PlainXl | undefined;
};

const COLUMNS: readonly Column<XenHop>[] = [
  { title: "VM", cell: ({ domain }) => domain },
  ...[HOP.hop, HOP.generation, HOP.rung, HOP.diskSent, HOP.changed, HOP.memory],
  HOP.downtime,
  { title: "BLACKOUT", align: "right", cell: ({ packetBlackoutMs }) => formatDuration(packetBlackoutMs) },
  ...[HOP.total, GUEST_ERRORS],
];

/** Returns how many bytes a return to an earlier host may send for the disks at most. */
export function bytesAllowed({ blocksChanged, blocksResent }: HopReport): number {
  return bytesMax(blocksChanged, blocksResent);
}

export function summaryOf(
  hops: readonly XenHop[],
  end: Pick<XenSummary, "fsck" | "checks" | "elapsedMs" | "xenVersion" | "plainXl">,
): XenSummary {
  const failed = failuresOf(hops, end.checks);
  const last = hops.at(-1)?.hop;
  const lasts = hops.filter(({ hop }) => hop === last);
  const guestErrors = lasts.reduce((sum, hop) => sum + hop.guestErrors, 0);
  return { ...end, ok: failed.length === 0, failed, hops: hops.length, guestErrors };
}

export function formatXenRun(hops: readonly XenHop[], summary: XenSummary): string {
  const { xenVersion, guestErrors, fsck, plainXl } = summary;
  // The steps of `--volumes` print their own checks, and count nothing here.
  if (hops.length === 0) return `Xen ${xenVersion}, nested.\n`;
  const beside =
    plainXl === undefined
      ? ""
      : `\`xl migrate\` alone, a VM of the same size: blackout ${formatDuration(plainXl.packetBlackoutMs)}, ${formatDuration(plainXl.totalMs)} in all.\n`;
  return `${formatTable(COLUMNS, hops)}\n${formatStages(hops, "xl")}\nXen ${xenVersion}, nested: guest errors ${guestErrors}; fsck ${fsck}.\n${beside}`;
}
