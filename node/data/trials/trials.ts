/** Runs test boots (`Trial`) of this host's replicas, on request and by schedule, and stores whether they booted. */

import { randomUUID } from "node:crypto";
import { setTimeout as pause } from "node:timers/promises";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { TrialRecord, TrialSchedule } from "../../../storage/metadata/trial-record.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import { NodeError } from "../../errors/errors.ts";
import type { BegunTrial, TrialOutcome, TrialRequest, TrialSide } from "../../ipc/reader-side.ts";
import type { Log } from "../../system/log.ts";
import { Readings } from "../backup/reading.ts";
import { placesOf, Trial, type TrialDeps } from "./trial.ts";
import { removeRemains } from "./trial-remains.ts";
import { trialSettings } from "./trial-settings.ts";

export type TrialsDeps = TrialDeps & { self: string; metadata: Metadata; log: Log };

/** A test boot that failed or could not run is repeated after this time, or sooner if its schedule says so. */
const RETRY_MS = 60 * 60_000;
/**
 * Scheduled test boots wait this long after the daemon's start: after a power loss, the real guests need memory first.
 */
const AFTER_START_MS = 5 * 60_000;
/**
 * The daemon's start waits this long for the removal of earlier test boots, which then goes on by itself. Xen may hold
 * a dead guest for a minute, and VMs with failover need their leases renewed before that.
 */
const REMAINS_WAIT_MS = 1_000;

export class Trials implements TrialSide {
  readonly #deps: TrialsDeps;
  readonly #open = new Readings<Trial>();
  /** For each open test boot: resolves when its outcome is stored. */
  readonly #stored = new WeakMap<Trial, Promise<TrialOutcome>>();
  readonly #records = new SerialQueue();
  /** Scheduled test boots run one at a time, because each takes a guest's memory. */
  readonly #scheduled = new SerialQueue();
  readonly #timers = new Map<string, NodeJS.Timeout>();
  #isStopped = false;

  constructor(deps: TrialsDeps) {
    this.#deps = deps;
  }

  /** Removes what a killed daemon has left, and goes on with the schedules. */
  async start(): Promise<void> {
    const removal = removeRemains(placesOf(this.#deps), (guest) => this.#endOnXen(guest));
    await Promise.race([removal, pause(REMAINS_WAIT_MS, undefined, { ref: false })]);
    for (const record of await this.#deps.metadata.trials.list())
      this.#plan(record, Math.min(AFTER_START_MS, record.schedule?.everyMs ?? 0));
  }

  async #endOnXen(guest: string): Promise<boolean> {
    const { domains, log } = this.#deps;
    try {
      await domains.hypervisor("xen").destroy(guest);
      return true;
    } catch (error) {
      log.warn("a test boot's guest from before the daemon's restart could not be removed from Xen", {
        guest,
        error,
      });
      return false;
    }
  }

  async stop(): Promise<void> {
    this.#isStopped = true;
    for (const timer of this.#timers.values()) clearTimeout(timer);
    await Promise.all(this.#open.all().map((trial) => trial.finish("cut-short", "the daemon is stopping")));
  }

  domainsRead(): string[] {
    return this.#open.domains();
  }

  async begin(request: TrialRequest): Promise<BegunTrial> {
    const trial = new Trial(this.#deps, request);
    const begun = await this.#open.add(request, trial, async () => {
      await this.#copyOf(request.domain);
      return trial.boot();
    });
    this.#stored.set(trial, this.#note(request, begun, trial.outcome));
    return begun;
  }

  async news(id: string): Promise<{ text: string; outcome?: TrialOutcome }> {
    const trial = this.#open.get(id);
    if (trial === undefined) throw new NodeError("USAGE", { reason: `there is no test boot ${id}` });
    if (!trial.isEnding) await Promise.race([trial.console.hasText, trial.outcome]);
    if (!trial.isEnding) return { text: trial.console.take() };
    const outcome = await this.#stored.get(trial)!;
    this.#open.delete(id);
    return { text: trial.console.take(), outcome };
  }

  async end(id: string): Promise<void> {
    await this.#open.get(id)?.finish("ended", "it was ended by hand");
  }

  async schedule(domain: string, schedule?: TrialSchedule): Promise<void> {
    if (schedule !== undefined) trialSettings(this.#deps, await this.#copyOf(domain));
    // Drop a stored failure with the schedule: no later test boot would clear it, and `status` would report it for
    // ever.
    const record = await this.#change(domain, ({ last }) => ({
      ...(schedule && { schedule }),
      ...(last && (last.hasBooted || schedule !== undefined) && { last }),
    }));
    clearTimeout(this.#timers.get(domain));
    // Run the first test boot at once, so that the user soon notices a typo in the expected console text.
    if (schedule !== undefined) this.#plan({ ...record, problem: "it is new" }, 0);
  }

  /** Returns the VM's record. Throws TRIAL_REFUSED if this host owns the VM. */
  async #copyOf(id: string): Promise<DomainRecord> {
    const { metadata, self, hostName: host } = this.#deps;
    const record = await metadata.domains.get(id);
    if (record === undefined) throw new NodeError("DOMAIN_UNKNOWN", { query: id });
    if (record.owner !== self) return record;
    const remedy = `${toType`sojourn try ${record.name} --on HOST`} boots the replica on another host`;
    throw new NodeError("TRIAL_REFUSED", {
      domain: record.name,
      host,
      reason: "the VM itself is on that host",
      remedy,
    });
  }

  /** Stores the outcome if the test boot has shown whether the newest recovery point boots. Never rejects. */
  async #note(
    request: TrialRequest,
    { point }: BegunTrial,
    ended: Promise<TrialOutcome>,
  ): Promise<TrialOutcome> {
    const { clock, log } = this.#deps;
    const outcome = await ended;
    const { verdict, reason } = outcome;
    const { domain } = request;
    log.info("a test boot is over", { domain, point, verdict, reason });
    if (request.point !== undefined || request.expect === undefined) return outcome;
    if (verdict !== "booted" && verdict !== "failed") return outcome;
    const last = { atMs: clock.wallMs(), point, hasBooted: verdict === "booted", reason };
    // With a schedule, store only test boots that expect the schedule's text: the user may have mistyped another text.
    await this.#change(domain, ({ schedule, ...before }) =>
      schedule === undefined
        ? { last }
        : { schedule, ...(schedule.expect === request.expect ? { last } : before) },
    ).catch((error: unknown) => log.warn("the outcome of a test boot could not be saved", { domain, error }));
    return outcome;
  }

  /** Changes the VM's record. Stores nothing for a VM that was purged meanwhile. */
  #change(
    domain: string,
    change: (record: TrialRecord) => Omit<TrialRecord, "domain">,
  ): Promise<TrialRecord> {
    const { metadata } = this.#deps;
    return this.#records.run(async () => {
      if ((await metadata.domains.get(domain)) === undefined) return { domain };
      const record = { ...change((await metadata.trials.get(domain)) ?? { domain }), domain };
      await metadata.journal.commit({ trial: record });
      return record;
    });
  }

  /** Sets the timer for the VM's next test boot, at least `minMs` from now. */
  #plan({ domain, schedule, last, problem }: TrialRecord, minMs: number): void {
    clearTimeout(this.#timers.get(domain));
    if (schedule === undefined || this.#isStopped) return;
    const ageMs =
      last && problem === undefined ? Math.max(0, this.#deps.clock.wallMs() - last.atMs) : Infinity;
    const inMs = Math.max(
      minMs,
      (last?.hasBooted ? schedule.everyMs : Math.min(schedule.everyMs, RETRY_MS)) - ageMs,
    );
    // A timer cannot wait for more than 24 days.
    const isFar = inMs >= 2 ** 31;
    const due = (): void => void this.#scheduled.run(() => this.#due(domain, { isFar, timer }));
    const timer: NodeJS.Timeout = setTimeout(due, Math.min(inMs, 2 ** 31 - 1)).unref();
    this.#timers.set(domain, timer);
  }

  /** Runs the test boot that the timer was set for, unless the schedule has changed since. Plans the next one. */
  async #due(domain: string, { isFar, timer }: { isFar: boolean; timer: NodeJS.Timeout }): Promise<void> {
    const { metadata, log } = this.#deps;
    const isWanted = (): boolean => this.#timers.get(domain) === timer && !this.#isStopped;
    try {
      const before = await metadata.trials.get(domain);
      if (before?.schedule === undefined || !isWanted()) return;
      if (isFar) return this.#plan(before, 0);
      const problem = await this.#try(domain, before.schedule).catch(messageOf);
      if (this.#isStopped) return;
      const record = await this.#change(domain, (now) => ({
        ...now,
        ...(problem !== undefined && now.schedule && { problem }),
      }));
      if (isWanted()) this.#plan(record, Math.min(before.schedule.everyMs, RETRY_MS));
    } catch (error) {
      log.warn("the schedule of a replica's test boots has stopped until the daemon's next start", {
        domain,
        error,
      });
    }
  }

  /** Returns why the test boot has no result; undefined if it has one. */
  async #try(domain: string, { expect, forMs }: TrialSchedule): Promise<string | undefined> {
    const id = randomUUID();
    await this.begin({ id, domain, expect, forMs });
    for (;;) {
      const { outcome } = await this.news(id);
      if (outcome !== undefined) return outcome.verdict === "cut-short" ? outcome.reason : undefined;
    }
  }
}
