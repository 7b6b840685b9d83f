/**
 * Runs the checks of this host's copies, one at a time for each VM. A check reads at full speed while a caller follows
 * it. All others share the host's rate limit.
 */

import { randomUUID } from "node:crypto";
import { messageOf } from "../../../protocol/errors.ts";
import { untilAborted } from "../../../storage/queues.ts";
import type { CheckSettings } from "../../config/check-settings.ts";
import type { CheckProgress } from "../../contract/schemas/checks.ts";
import type { Clock } from "../../system/clock.ts";
import type { Log } from "../../system/log.ts";
import { RateLimiter } from "../transfer/rate-limiter.ts";
import { type CheckResults, emptyTally, type Position } from "./check-results.ts";
import { REGION_BYTES, SLICE_REGIONS_MAX } from "./slice.ts";
import type { Pass, StoredCopy } from "./stored-copy.ts";

/** How a check reaches the other hosts. */
export type Reach = Pick<Pass, "links" | "holders" | "fetch" | "raise">;

type Deps = {
  clock: Clock;
  log: Log;
  settings: CheckSettings;
  results: CheckResults;
  reach(domain: string, signal: AbortSignal): Reach;
};

export type Run = {
  readonly id: string;
  readonly copies: readonly StoredCopy[];
  readonly progress: CheckProgress;
  readonly stop: AbortController;
  /** Until this time, a caller is assumed to be waiting for the result. Undefined for a scheduled check. */
  followedUntilMs: number | undefined;
  isOver: boolean;
  /** Resolves when the check has ended. Never rejects. */
  ended: Promise<void>;
};

/** A caller that has not polled for this long is assumed to have disconnected. */
export const FOLLOWED_MS = 15_000;
/** How often a check saves its position. After a crash, at most this much work is repeated. */
const STORE_POSITION_MS = 60_000;
/** Under the rate limit, a slice is sized to take this many seconds. */
const SLICE_SECONDS = 2;

export class CheckRuns {
  readonly #deps: Deps;
  readonly #limiter: RateLimiter;
  /** The last run of each VM. */
  readonly #runs = new Map<string, Run>();
  readonly #stopping = new AbortController();

  constructor(deps: Deps) {
    this.#deps = deps;
    this.#limiter = new RateLimiter(deps.clock, [{ bytesPerSecond: deps.settings.bytesPerSecond }]);
  }

  of(domain: string): Run | undefined {
    return this.#runs.get(domain);
  }

  isFollowed({ isOver, followedUntilMs = -Infinity }: Run): boolean {
    return !isOver && this.#deps.clock.nowMs() < followedUntilMs;
  }

  /** Ends the VM's present check, and begins another. Only a scheduled check resumes an interrupted one. */
  begin(domain: string, copies: readonly StoredCopy[], followedUntilMs?: number): Run {
    const totalBytes = copies.reduce((sum, { dataBytes }) => sum + dataBytes, 0);
    const run: Run = {
      id: randomUUID(),
      copies,
      progress: { doneBytes: 0, totalBytes },
      stop: new AbortController(),
      followedUntilMs,
      isOver: false,
      ended: this.end(domain, "another check has begun").then(async () => {
        const signal = AbortSignal.any([run.stop.signal, this.#stopping.signal]);
        const reach = this.#deps.reach(domain, signal);
        for (const copy of copies) await this.#check(run, copy, { ...reach, signal });
        await reach.links.close();
        run.isOver = true;
      }),
    };
    this.#runs.set(domain, run);
    return run;
  }

  async end(domain: string, reason: string): Promise<void> {
    const run = this.#runs.get(domain);
    run?.stop.abort(new Error(reason));
    await run?.ended;
  }

  async stop(): Promise<void> {
    this.#stopping.abort(new Error("the daemon was stopped"));
    await Promise.all([...this.#runs.values()].map(({ ended }) => ended));
  }

  async #check(run: Run, copy: StoredCopy, reach: Reach & { signal: AbortSignal }): Promise<void> {
    const { results, clock, log, settings } = this.#deps;
    const { domain, kind, label } = copy;
    const isScheduled = run.followedUntilMs === undefined;
    const stored = results.of(copy)?.position;
    let position: Position | undefined = isScheduled && stored?.block !== 0 ? stored : undefined;
    const tally = structuredClone(position?.tally) ?? emptyTally();
    const limitedRegions = Math.ceil((settings.bytesPerSecond * SLICE_SECONDS) / REGION_BYTES);
    let storedAtMs = -Infinity;
    try {
      reach.signal.throwIfAborted();
      await copy.check({
        ...reach,
        tally,
        from: position,
        isAsked: !isScheduled,
        regionsMax: () => Math.min(SLICE_REGIONS_MAX, this.isFollowed(run) ? Infinity : limitedRegions),
        onRead: async (bytes) => {
          run.progress.doneBytes = Math.min(run.progress.totalBytes, run.progress.doneBytes + bytes);
          const waiting = this.isFollowed(run) ? undefined : this.#limiter.take(bytes);
          await untilAborted(Promise.resolve(waiting), reach.signal);
        },
        reached: async (place, options) => {
          position = { ...place, tally };
          if (!options?.isUrgent && clock.nowMs() - storedAtMs < STORE_POSITION_MS) return;
          storedAtMs = clock.nowMs();
          await results.update(copy, { position, failure: undefined });
        },
      });
      await results.update(copy, {
        last: { ...tally, atMs: clock.wallMs() },
        failure: undefined,
        position: undefined,
      });
    } catch (error) {
      const failure = { atMs: clock.wallMs(), reason: messageOf(error) };
      // A scheduled check that a shutdown interrupts resumes as soon as the daemon restarts.
      const isResumed = isScheduled && this.#stopping.signal.aborted;
      position = { disk: "", block: 0, ...position, tally };
      await results.update(copy, { position, failure: isResumed ? undefined : failure });
      log.info("a check was cut short", { domain, kind, label, reason: failure.reason });
    }
    if (tally.findings.length > 0)
      log.warn("a check has found damage", { domain, kind, label, findings: tally.findings });
  }
}
