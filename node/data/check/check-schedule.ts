/** Checks each copy on this host when it is due, one after the other. */

import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { CheckSettings } from "../../config/check-settings.ts";
import type { Clock } from "../../system/clock.ts";
import type { Log } from "../../system/log.ts";
import { wait } from "../transfer/stall-watch.ts";
import type { CheckResults, Result } from "./check-results.ts";
import type { CheckRuns } from "./check-runs.ts";
import type { StoredCopy } from "./stored-copy.ts";

type Deps = {
  metadata: Pick<Metadata, "domains">;
  clock: Clock;
  log: Log;
  settings: CheckSettings;
  results: CheckResults;
  runs: CheckRuns;
  copiesOf(domain: string): Promise<StoredCopy[]>;
};

const HOUR_MS = 3_600_000;
const DAY_MS = 24 * HOUR_MS;
/** The first round waits until the daemon has found the other hosts. */
const FIRST_ROUND_MS = 60_000;

export function isDue(
  { firstSeenMs, last, failure, position }: Result,
  nowMs: number,
  everyMs: number,
): boolean {
  // A time in the future shows that the clock was wrong.
  const hasPassed = (sinceMs: number, ms: number): boolean =>
    Math.abs(nowMs - sinceMs) >= Math.min(ms, everyMs);
  if (failure !== undefined) return hasPassed(failure.atMs, HOUR_MS);
  if (position !== undefined) return true;
  // A copy of an earlier release has no sums before its first check.
  if (last === undefined) return hasPassed(firstSeenMs, DAY_MS);
  const isOpen = last.problem !== undefined || last.findings.some(({ kind }) => kind === "damaged");
  return hasPassed(last.atMs, isOpen ? 7 * DAY_MS : everyMs);
}

/** Resolves after the signal is aborted. */
export async function checkOnSchedule(deps: Deps, signal: AbortSignal): Promise<void> {
  const { metadata, log, settings } = deps;
  if (settings.everyMs === 0) return;
  const pauseMs = Math.min(HOUR_MS, settings.everyMs / 4);
  await wait(Math.min(pauseMs, FIRST_ROUND_MS), signal);
  while (!signal.aborted) {
    // Ignore the error: the next round asks again.
    for (const { id: domain } of await metadata.domains.list().catch(() => [])) {
      if (signal.aborted) return;
      await checkDue(deps, domain).catch((error: unknown) =>
        log.warn("a check could not begin", { domain, error }),
      );
    }
    await wait(pauseMs, signal);
  }
}

async function checkDue({ clock, settings, results, runs, copiesOf }: Deps, domain: string): Promise<void> {
  const due: StoredCopy[] = [];
  for (const copy of await copiesOf(domain)) {
    const result = results.of(copy);
    if (result === undefined) await results.update(copy, {});
    else if (isDue(result, clock.wallMs(), settings.everyMs)) due.push(copy);
  }
  if (due.length > 0 && runs.of(domain)?.isOver !== false) await runs.begin(domain, due).ended;
}
