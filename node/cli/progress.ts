/**
 * Shows a running migration on stderr. On a terminal, one line is rewritten again and again. Otherwise, each change
 * adds a line.
 */

import type { Progress } from "../contract/api.ts";
import { formatSize } from "../system/sizes.ts";
import { formatDuration, formatOrdinal, formatPercent, formatRough } from "./format.ts";
import { printable } from "./output.ts";
import { rewritten } from "./progress-line.ts";

/** The percentage of bytes sent, such as " 41%"; empty if the total is unknown. */
export function formatShare(progress: Pick<Progress, "sentBytes" | "totalBytes">): string {
  const { sentBytes, totalBytes } = progress;
  if (totalBytes === undefined || totalBytes <= 0) return "";
  return ` ${Math.min(100, Math.floor((100 * sentBytes) / totalBytes))}%`;
}

/** Returns the phase of the migration, or its place in the queue: `waiting, 3rd`. */
export function formatPhase({ phase, place }: Pick<Progress, "phase" | "place">): string {
  return place === undefined ? phase : `${phase}, ${formatOrdinal(place)}`;
}

export function formatProgress(progress: Progress): string {
  if (progress.place !== undefined) return formatPhase(progress);
  const { phase, iteration, sentBytes, totalBytes, memoryBytes, rateBytesPerSecond } = progress;
  if (phase === "negotiating" && !progress.connected) return "connecting to the peer";
  if (phase === "restarting") return "too busy to move while it runs: shutting it down";
  // The line is cut to the terminal's width, so put the progress of the memory passes first.
  if (progress.memoryPass !== undefined && progress.connected)
    return formatMemoryPass(progress.memoryPass, progress);
  // In these phases the hosts compare their data, so the amount to send is not known yet.
  if (phase === "negotiating" || phase === "reconciling")
    return `finding out what to send${progress.connected ? "" : ", link down"}`;
  // Without a forecast, only the disk's time is known (`etaSeconds`). It means nothing until there is a speed.
  const diskSeconds =
    rateBytesPerSecond > 0 && progress.remainingBlocks > 0 ? progress.etaSeconds : undefined;
  const leftSeconds = progress.leftSeconds ?? diskSeconds;
  const total = totalBytes === undefined ? "" : ` of ${formatSize(totalBytes)}`;
  return [
    `${phase}${iteration > 1 ? ` #${iteration}` : ""}${formatShare(progress)}`,
    `${phase === "layers" ? "" : "disk "}${formatSize(sentBytes)}${total}`,
    ...(memoryBytes > 0 ? [`memory ${formatSize(memoryBytes)}`] : []),
    ...(progress.connected
      ? [
          `${formatSize(progress.rateBytesPerSecond)}/s`,
          ...(phase === "layers" ? [] : [`dirty ${formatSize(progress.dirtyRateBytesPerSecond)}/s`]),
          ...(leftSeconds === undefined ? [] : [`ETA ${formatDuration(leftSeconds * 1000)}`]),
        ]
      : ["link down, waiting for the peer"]),
  ].join(", ");
}

function formatMemoryPass(
  { number, leftBytes, pauseMs, cpuShare }: NonNullable<Progress["memoryPass"]>,
  { rateBytesPerSecond, leftSeconds }: Progress,
): string {
  return [
    `memory pass ${number}`,
    `${formatSize(leftBytes)} left`,
    `pause would be ${formatRough(pauseMs)}`,
    ...(cpuShare === undefined ? [] : [`guest slowed to ${formatPercent(cpuShare)}`]),
    `${formatSize(rateBytesPerSecond)}/s`,
    ...(leftSeconds === undefined ? [] : [`ETA ${formatDuration(leftSeconds * 1000)}`]),
  ].join(", ");
}

export interface ProgressPrinter {
  update(progress: Progress): void;
  /** Ends the line, so that later output starts on a new one. */
  end(): void;
}

type Terminal = Pick<NodeJS.WriteStream, "write"> & { isTTY?: boolean; columns?: number };

export function progressPrinter(out: Terminal, title: string): ProgressPrinter {
  return out.isTTY ? rewritingPrinter(out, title) : changesPrinter(out, title);
}

function rewritingPrinter(out: Terminal, title: string): ProgressPrinter {
  let shown = false;
  return {
    update(progress) {
      const line = printable(`${title}: ${formatProgress(progress)}`);
      out.write(rewritten(line, out.columns));
      shown = true;
    },
    end() {
      if (shown) out.write("\r\x1b[K");
      shown = false;
    },
  };
}

/** If the output goes to a file or a log, print a line at least this often while the migration continues. */
const SILENCE_MS_MAX = 30_000;

function changesPrinter(out: Terminal, title: string): ProgressPrinter {
  let last: string | undefined;
  let lastMs = 0;
  return {
    update(progress) {
      const key = `${formatPhase(progress)} ${progress.connected} ${progress.memoryPass?.cpuShare}`;
      const nowMs = performance.now();
      if (key === last && nowMs - lastMs < SILENCE_MS_MAX) return;
      last = key;
      lastMs = nowMs;
      out.write(`${printable(`${title}: ${formatProgress(progress)}`)}\n`);
    },
    end() {},
  };
}
