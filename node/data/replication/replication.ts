/**
 * Replicates this host's VMs to other hosts. Each replica has its own schedule, and gets its recovery points
 * independently of the other replicas, of exports and of backups. No point is sent while the VM migrates. A stopped VM
 * gets one last point.
 */

import { addAbortListener } from "node:events";
import { backOffMs } from "../../../protocol/back-off.ts";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { SCHEDULES_MAX } from "../../../protocol/limits.ts";
import type { Point } from "../../../protocol/messages.ts";
import type { ScheduleChange, Terms } from "../../../protocol/points/moved-schedules.ts";
import { isOffState } from "../../../protocol/travelling-state.ts";
import type { DomainRecord, ReplicationRecord } from "../../../storage/metadata/records.ts";
import { untilAborted } from "../../../storage/queues.ts";
import { NodeError } from "../../errors/errors.ts";
import { isOff } from "../../hypervisors/hypervisor.ts";
import type { ReplicaStatus, ReplicationRequest } from "../../ipc/data-side.ts";
import type { Log } from "../../system/log.ts";
import { awaitDisks } from "../domains/disks/answering-disks.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { JOBS, type JobKind } from "../domains/job-table.ts";
import type { SaveWarning } from "../domains/save-warnings.ts";
import { changeChoices, choicesOf } from "../replicas/choices.ts";
import { changesOfMove, changeTerms, type MoveDeps, schedulesOf, takeOverTerms } from "../replicas/terms.ts";
import { RateLimiter } from "../transfer/rate-limiter.ts";
import { asLastAccepted, noteAccepted } from "./accepted-settings.ts";
import { greet, tellSchedules } from "./keeper-requests.ts";
import type { LackingCopies } from "./lacking-copies.ts";
import { NewerCopies } from "./newer-copies.ts";
import { OutgoingPoint, type OutgoingPointDeps } from "./outgoing-point.ts";
import { ownEndOf } from "./own-end.ts";
import { PointSources } from "./point-sources.ts";
import { PointRefused } from "./point-talk.ts";
import { afterLayers, type ReplicaLayersDeps } from "./replica-layers.ts";
import { type CheckDeps, hasLostPoint, isAmong, pointsCountOf } from "./resting-checks.ts";
import {
  isScheduled,
  isTooOldForFailover,
  lookOf,
  problemOf,
  type Schedule,
  type ScheduledRecord,
} from "./schedule.ts";

export type ReplicationDeps = OutgoingPointDeps &
  ReplicaLayersDeps &
  MoveDeps &
  CheckDeps & {
    self: string;
    hostName: string;
    domains: HostDomains;
    log: Log;
    link: { bandwidthMaxBytesPerSecond?: number };
    /** Called when another host has got its first point of the VM's present generation. */
    changed(domain: string): void;
  };

/** `name`: the host's name, for messages. `copyAhead` sets `leftBytes` when it begins to send. */
export type CopyAhead = {
  host: string;
  name: string;
  ended?: AbortSignal;
  leftBytes?(): number | undefined;
};

/**
 * The wait after a failed attempt doubles from one second, up to this time or the schedule's interval, if that is
 * shorter.
 */
const RETRY_MS = 15_000;
const DEFAULT_EVERY_MS = 60_000;

export class Replication {
  readonly newerCopies: NewerCopies;
  readonly #deps: ReplicationDeps;
  readonly #sources: PointSources;
  readonly #schedules = new Map<string, Map<string, Schedule>>();
  readonly #timers = new Map<string, NodeJS.Timeout>();
  /** The highest number that a point of the VM has had. */
  readonly #numbers = new Map<string, number>();
  /** Per VM: the generation whose schedules were read. */
  readonly #loaded = new Map<string, number>();
  readonly #started = Promise.withResolvers<void>();
  #isStarted = false;
  #isStopped = false;

  constructor(deps: ReplicationDeps) {
    this.#deps = deps;
    this.#sources = new PointSources(deps);
    this.newerCopies = new NewerCopies(deps);
    deps.domains.vbds.onForeignWrite = (record) => this.newerCopies.noteWrite(record);
    deps.domains.jobs.onFinish = (domain) => this.#plan(domain);
  }

  /** Resumes the schedules that this host has stored, or has received with a VM. */
  async start(): Promise<void> {
    const { replications, terms } = this.#deps.metadata;
    this.#isStarted = true;
    this.#started.resolve();
    const records = [...(await replications.list()), ...(await terms.list())];
    for (const domain of new Set(records.map((record) => record.domain))) await this.#load(domain);
  }

  async stop(): Promise<void> {
    this.#isStopped = true;
    for (const timer of this.#timers.values()) clearTimeout(timer);
    await this.#deps.domains.jobs.stop(["point"]);
  }

  /** Call this at once when a VM has started, ended, come or gone, or has got failover. Never rejects. */
  async changed(domain: string): Promise<void> {
    if (!this.#isStarted || this.#isStopped) return;
    await this.#load(domain).catch((error: unknown) =>
      this.#deps.log.warn("a VM's replication settings could not be read", {
        domain,
        reason: messageOf(error),
      }),
    );
  }

  /**
   * Starts sending points of the VM to another host, or changes the named options of its schedule. Throws PROTECTION_REFUSED if the
   * host cannot keep the replica, and GUEST_AGENT.
   */
  async protect(
    query: string,
    { name, isUnasked, keepsChoice, ...request }: ReplicationRequest,
  ): Promise<DomainRecord> {
    const { domains, metadata, self, hostName, freezer } = this.#deps;
    const { host } = request;
    const domain = await domains.mine(query);
    const { id } = domain;
    const usage = (reason: string): NodeError => new NodeError("USAGE", { reason });
    if (host === self) throw usage(`${domain.name} is on ${hostName}; name another host`);
    await this.#load(id);
    const all = await schedulesOf(this.#deps, id);
    const known = all.find((each) => each.host === host);
    const amended = known?.everyMs !== undefined ? known : undefined;
    const { everyMs = DEFAULT_EVERY_MS, quiesce, bandwidth } = { ...amended, ...request };
    // A new schedule must not delete the points that an ended one has left.
    const left = (request.keep ?? amended ?? isUnasked) ? 1 : await pointsCountOf(this.#deps, host, id);
    const keep = request.keep ?? Math.max(known?.keep ?? 1, left);
    if (known === undefined && all.length >= SCHEDULES_MAX)
      throw usage(
        `${domain.name} has been replicated to ${SCHEDULES_MAX} hosts, which is the limit; name one of them`,
      );
    if (request.quiesce && !isOffState(domain.state)) await freezer.refuseWithout(domain);
    if (!isUnasked) await awaitDisks(this.#deps, id);
    if (!isUnasked && (known?.everyMs === undefined || (keep > 1 && known.keep === undefined)))
      await domains.jobs.run({ id, host }, "protect", async () =>
        greet(this.#deps, await this.#described(id), {
          host,
          name,
          firstAnswers: this.#sources.firstAnswers(id),
        }),
      );
    const more = { ...(keep > 1 && { keep }), ...(quiesce && { quiesce }) };
    await changeTerms(this.#deps, domain, (terms) => {
      return {
        ...terms,
        schedules: [...terms.schedules.filter((each) => each.host !== host), { host, ...more }],
      };
    });
    // A stand-in stays one until the operator names it.
    if (amended === undefined || !keepsChoice)
      await changeChoices(this.#deps, domain, (choices) => choices.filter((each) => each.host !== host));
    const { point, state } = (await metadata.replications.list(id)).find((each) => each.host === host) ?? {};
    const record: ScheduledRecord = {
      domain: id,
      host,
      everyMs,
      ...(point && { point }),
      ...(state && { state }),
      ...(bandwidth && bandwidth.length > 0 && { bandwidth: [...bandwidth] }),
    };
    // No await between these two lines: a point that ended in between would store the old schedule again.
    const stored = metadata.replications.put(record, { sync: true });
    const schedule = this.#schedule(record, more);
    // A point from before the last adoption cannot be used for failover, so send a new one at once.
    if (isOffState(domain.state) || (point !== undefined && point.generation < domain.generation)) {
      Object.assign(schedule, { checkAtMs: 0, dueAtMs: this.#deps.clock.nowMs() });
      this.#plan(id);
    }
    await stored;
    // The host may refuse its first point for the sake of the former `keep`.
    await this.#tell(domain, keep < (known?.keep ?? 1) ? [host] : []);
    return domain;
  }

  /** Ends the replication to one host, or to all. These hosts keep their replicas, which are no longer updated. */
  async unprotect(query: string, host: string | undefined): Promise<readonly string[]> {
    const { domains, metadata } = this.#deps;
    const domain = await domains.mine(query);
    const { id } = domain;
    await this.#load(id);
    return domains.jobs.run({ id, host }, "protect", async () => {
      const all = (await metadata.replications.list(id)).filter(isScheduled);
      const ended = all.filter((each) => host === undefined || each.host === host);
      for (const { everyMs: _everyMs, ...record } of ended) {
        await metadata.replications.put(record, { sync: true });
        this.#schedules.get(id)?.delete(record.host);
      }
      const hosts = ended.map((record) => record.host);
      await this.#tell(domain, hosts);
      return hosts;
    });
  }

  /** Returns the status of each scheduled replica. Empty for a VM without replication. */
  look(domain: string): readonly ReplicaStatus[] {
    return [...(this.#schedules.get(domain)?.values() ?? [])].map((schedule) => {
      const look = lookOf(schedule, schedule.sending, this.#sources.running(domain));
      const obstacle = this.#obstacle(schedule) ?? "point";
      return obstacle === "point" ? look : { ...look, problem: JOBS[obstacle].says };
    });
  }

  /** Returns a warning for each replica whose host refuses the VM's present settings. */
  warnings({ id, name }: DomainRecord): SaveWarning[] {
    const reasons = [...(this.#schedules.get(id)?.values() ?? [])].flatMap(
      (each) => each.refusedSettings ?? [],
    );
    return reasons.map((reason) => {
      return {
        says: `A replica of ${name} gets its disks, but keeps earlier settings: ${reason}`,
        lacksDisk: false,
      };
    });
  }

  /** Tries once to send each point of the VM that is due, and resolves when these attempts have ended. */
  async catchUp(domain: string): Promise<void> {
    await this.#load(domain);
    const catchUp = async (host: string): Promise<void> => {
      for (const job of this.#deps.domains.jobs.list(["point"], domain))
        if (job.host === host) await job.finished;
      const schedule = this.#schedules.get(domain)?.get(host);
      if (schedule === undefined || this.#isStopped) return;
      if (schedule.dueAtMs <= this.#deps.clock.nowMs()) await this.#begin(schedule);
    };
    await Promise.all([...(this.#schedules.get(domain)?.keys() ?? [])].map(catchUp));
  }

  /**
   * Sends one point to the host now, so that a migration there sends only the later writes. Starts no schedule. Throws
   * PROTECTION_REFUSED, and like `Jobs.run`.
   */
  async copyAhead(query: string, copy: CopyAhead): Promise<void> {
    const { host, name, ended } = copy;
    const { domains } = this.#deps;
    const domain = await domains.mine(query);
    const { id } = domain;
    await this.#load(id);
    for (const job of domains.jobs.list(["point"], id)) {
      if (job.host !== host) continue;
      await (ended ? untilAborted(job.finished, ended) : job.finished);
    }
    const reason = await domains.jobs.run({ id, name: domain.name, host }, "point", async ({ signal }) => {
      const schedule = this.#schedules.get(id)?.get(host) ?? (await this.#once(id, host));
      copy.leftBytes = () =>
        schedule.sending?.leftBytes ?? schedule.sending?.comparison?.leftBytes ?? schedule.layerBytesLeft;
      await this.#attempt(schedule, ended ? AbortSignal.any([signal, ended]) : signal);
      return schedule.problem;
    });
    const remedy = `${toType`sojourn plan ${domain.name}`} says which hosts would take the VM`;
    if (reason !== undefined)
      throw new NodeError("PROTECTION_REFUSED", { domain: domain.name, host: name, reason, remedy });
  }

  async #once(domain: string, host: string): Promise<Schedule> {
    const known = (await this.#deps.metadata.replications.list(domain)).find((each) => each.host === host);
    const schedule = this.#single({ ...known, domain, host });
    // Store the host before it gets a replica, because it could adopt the VM from that.
    await this.#store(schedule, { sync: true });
    return schedule;
  }

  /** Returns a schedule for a single point, with the bandwidth limit of this host's migrations. */
  #single(known: ReplicationRecord): Schedule {
    const { clock, link } = this.#deps;
    const { bandwidthMaxBytesPerSecond: bytesPerSecond } = link;
    const limiter = new RateLimiter(clock, bytesPerSecond === undefined ? [] : [{ bytesPerSecond }]);
    const record = { ...known, everyMs: RETRY_MS };
    return { record, more: {}, limiter, dueAtMs: 0, checkAtMs: 0, failures: 0, isOnce: true };
  }

  async #store({ record, isOnce }: Schedule, durability = { sync: false }): Promise<void> {
    const { everyMs: _everyMs, ...ended } = record;
    // The operator may have begun a replication to that host meanwhile.
    if (isOnce && this.#schedules.get(record.domain)?.has(record.host)) return;
    await this.#deps.metadata.replications.put(isOnce ? ended : record, durability);
  }

  /** Runs `remove`, which purges or releases the VM. Then tells the hosts with replicas that no more points come. */
  async removing<T>(id: string, remove: () => Promise<T>): Promise<T> {
    const record = await this.#deps.metadata.domains.get(id);
    const hosts = record?.owner === this.#deps.self ? await schedulesOf(this.#deps, id) : [];
    const result = await remove();
    const told = {
      domain: id,
      generation: record?.generation ?? 1,
      schedules: hosts.map(({ host }) => ({ host })),
    };
    for (const { host } of hosts) void tellSchedules(this.#deps, host, told);
    return result;
  }

  /** Returns the settings that go with the VM to another host. */
  async terms(record: DomainRecord): Promise<Terms & { isExported: boolean }> {
    await this.#takeOver(record);
    const schedules = await schedulesOf(this.#deps, record.id);
    const isExported = (await this.#deps.metadata.exports.list(record.id)).length > 0;
    return { schedules, choices: choicesOf(this.#deps, record), isExported };
  }

  /** Call this when the VM was exported. Tells the hosts with replicas, without waiting for them. */
  async exported(record: DomainRecord): Promise<void> {
    const { schedules, isExported } = await this.terms(record);
    const told = { domain: record.id, generation: record.generation, schedules, isExported };
    for (const { host, point } of schedules)
      if (point !== undefined) void tellSchedules(this.#deps, host, told);
    // Any host may import the file.
    void this.newerCopies.tellAll(record);
  }

  async changesOfMove(record: DomainRecord, to: string): Promise<ScheduleChange[]> {
    await this.#takeOver(record);
    return changesOfMove(this.#deps, record, to);
  }

  /** A VM may move on at once, before this host has taken its schedules over. */
  async #takeOver({ id, generation }: DomainRecord): Promise<void> {
    if (this.#loaded.get(id) !== generation) await this.#load(id);
  }

  /** See `PointSources.since`. */
  since(...asked: Parameters<PointSources["since"]>): ReturnType<PointSources["since"]> {
    return this.#sources.since(...asked);
  }

  /** Carries what the replicas lack across migrations and restarts of the daemon. */
  get lacking(): Pick<
    PointSources,
    "lacks" | "whyUnknown" | "expect" | "resume" | "closeAll" | "hasBackup" | "sinceBackup"
  > {
    return this.#sources;
  }

  /** Call this when blocks of a VM that is off were added to its log of writes. Its replicas then get another point. */
  async noteWrites(record: DomainRecord): Promise<void> {
    this.#sources.forget(record.id);
    if ((await this.#deps.metadata.terms.get(record.id))?.rest !== undefined)
      await changeTerms(this.#deps, record, ({ rest: _rest, ...terms }) => terms);
    await this.#load(record.id);
  }

  /**
   * Call this when a migration to `host` has failed. Its pre-copy may have overwritten that host's point, which is then
   * forgotten, and sent again. Never rejects.
   */
  migrationFailed(id: string, host: string): Promise<void> {
    return this.confirmPoint(id, host, { resends: true });
  }

  /** Asks the host for its point, and forgets the point if it is gone. Never rejects. */
  async confirmPoint(id: string, host: string, { resends = false } = {}): Promise<void> {
    const { metadata, log } = this.#deps;
    try {
      await this.#started.promise;
      await this.#load(id);
      const record = (await metadata.replications.list(id)).find((each) => each.host === host);
      if (record?.point === undefined) return;
      const schedule = this.#schedules.get(id)?.get(host) ?? this.#single(record);
      schedule.isPointInDoubt = true;
      if ((await this.#confirmPoint(schedule)) || !resends) return;
      schedule.dueAtMs = this.#deps.clock.nowMs();
      this.#plan(id);
    } catch (error) {
      log.warn("a recovery point could not be checked", { domain: id, error });
    }
  }

  /** Asks the replica's host for a point that is in doubt. Returns whether it has it, and forgets the point if not. */
  async #confirmPoint(schedule: Schedule): Promise<boolean> {
    const { domain, host, point } = schedule.record;
    const held = await this.#deps.pointsOf(host, domain);
    if (held === undefined) return false;
    schedule.isPointInDoubt = false;
    if (point === undefined || isAmong(point, held) || schedule.record.point !== point) return true;
    await this.#forgetPoint(schedule);
    return false;
  }

  async #forgetPoint(schedule: Schedule): Promise<void> {
    const { point: _point, state: _state, ...record } = schedule.record;
    schedule.record = record;
    schedule.isLast = false;
    await this.#store(schedule, { sync: true });
    this.#deps.changed(record.domain);
  }

  /** See `ownEndOf`. Call this within a job that takes the disks. */
  ownEnd(known: DomainRecord, owner: string): ReturnType<typeof ownEndOf> {
    return ownEndOf(this.#deps, this.#sources, { known, owner });
  }

  #obstacle({ record: { domain: id, host } }: Schedule): JobKind | undefined {
    return this.#deps.domains.jobs.obstacle({ id, host }, "point");
  }

  /** Brings the schedules in memory up to date with where the VM is, and whether it runs. */
  #load(id: string): Promise<void> {
    const { metadata, domains, self, clock } = this.#deps;
    return domains.locks.schedules.run(id, async () => {
      const domain = await metadata.domains.get(id);
      if (domain?.owner !== self) return this.#forget(id);
      if (this.#loaded.get(id) !== domain.generation) {
        await takeOverTerms(this.#deps, domain);
        const told = await schedulesOf(this.#deps, id);
        const records = (await metadata.replications.list(id)).filter(isScheduled);
        this.#schedules.delete(id);
        for (const record of records) {
          const { keep, quiesce } = told.find(({ host }) => host === record.host) ?? {};
          this.#schedule(record, { ...(keep && { keep }), ...(quiesce && { quiesce }) });
        }
        this.#loaded.set(id, domain.generation);
      }
      const claim = (await metadata.guards.get(id))?.claim;
      for (const schedule of this.#schedules.get(id)?.values() ?? []) {
        // A VM that is off gets its last point at once, and one that has started needs points again.
        const isDue = schedule.problem !== undefined || schedule.isLast === true || isOffState(domain.state);
        if (isDue || isTooOldForFailover(schedule, claim)) schedule.dueAtMs = clock.nowMs();
        if (!isOffState(domain.state)) schedule.isLast = false;
      }
      this.#plan(id);
    });
  }

  /** The VM has left this host, or was purged or released. */
  #forget(id: string): void {
    for (const map of [this.#schedules, this.#loaded, this.#numbers]) map.delete(id);
    this.#sources.forget(id);
    this.#plan(id);
  }

  /**
   * Sends the present schedules to the hosts with replicas, without waiting for them. The hosts in `also` are told
   * even without a complete point, because they may have an incomplete replica.
   */
  async #tell({ id, generation }: DomainRecord, also: readonly string[] = []): Promise<void> {
    const schedules = await schedulesOf(this.#deps, id);
    for (const { host, point } of schedules)
      if (point !== undefined || also.includes(host))
        void tellSchedules(this.#deps, host, { domain: id, generation, schedules });
  }

  #schedule(record: ScheduledRecord, more: Schedule["more"]): Schedule {
    const { domain, host, everyMs, point, bandwidth = [] } = record;
    const all = this.#schedules.get(domain) ?? new Map<string, Schedule>();
    this.#schedules.set(domain, all);
    const { clock } = this.#deps;
    const known = all.get(host);
    if (known !== undefined) {
      Object.assign(known, { record, more, dueAtMs: Math.min(known.dueAtMs, clock.nowMs() + everyMs) });
      known.limiter.change(bandwidth);
    } else {
      const ageMs = point === undefined ? everyMs : clock.wallMs() - point.atMs;
      const dueAtMs = clock.nowMs() + Math.min(everyMs, Math.max(0, everyMs - ageMs));
      all.set(host, { record, more, limiter: new RateLimiter(clock, bandwidth), dueAtMs, failures: 0 });
    }
    this.#plan(domain);
    return all.get(host)!;
  }

  /** Sets the timer for the VM's next point. Skips hosts that a job blocks; this runs again when the job ends. */
  #plan(domain: string): void {
    clearTimeout(this.#timers.get(domain));
    this.#timers.delete(domain);
    if (this.#isStopped) return;
    const [next] = [...(this.#schedules.get(domain)?.values() ?? [])]
      .filter((schedule) => (this.#obstacle(schedule) ?? "migration") === "migration")
      .sort((a, b) => a.dueAtMs - b.dueAtMs);
    if (next === undefined) return;
    const inMs = Math.max(0, next.dueAtMs - this.#deps.clock.nowMs());
    // A timer cannot wait for more than 24 days.
    const begin = (): void => (inMs < 2 ** 31 ? void this.#begin(next) : this.#plan(domain));
    this.#timers.set(domain, setTimeout(begin, Math.min(inMs, 2 ** 31 - 1)).unref());
  }

  async #begin(schedule: Schedule): Promise<void> {
    const { domain: id, host } = schedule.record;
    const { jobs } = this.#deps.domains;
    const obstacle = this.#obstacle(schedule);
    const sent = obstacle ?? jobs.run({ id, host }, "point", ({ signal }) => this.#attempt(schedule, signal));
    // The end of a migration is not reported, so try again as after a failure.
    if (obstacle === "migration") this.#conclude(schedule, JOBS.migration.says);
    this.#plan(id);
    await sent;
  }

  async #attempt(schedule: Schedule, signal: AbortSignal): Promise<void> {
    const { clock, log } = this.#deps;
    const { domain, host } = schedule.record;
    const beganMs = clock.nowMs();
    // No next point is due during this attempt. If the VM stops meanwhile, `#load` sets a due time.
    schedule.dueAtMs = Number.POSITIVE_INFINITY;
    try {
      this.#conclude(schedule, await this.#send(schedule, signal), beganMs);
      schedule.refusals = 0;
    } catch (error) {
      if (error instanceof PointRefused) schedule.refusals = (schedule.refusals ?? 0) + 1;
      // Offer the layers again next time: the other host may have lost one, for example to a purge.
      schedule.layersThere = undefined;
      this.#conclude(schedule, await this.#reasonOf(error, schedule));
      schedule.isProblemPassing ||= signal.aborted;
      if (!signal.aborted)
        log.info("a point was cut short", { domain, peer: host, reason: schedule.problem });
    }
  }

  /** Notes how an attempt has ended, and when the next one is due. */
  #conclude(schedule: Schedule, problem: string | undefined, beganMs = 0): void {
    const { clock } = this.#deps;
    const { everyMs } = schedule.record;
    schedule.sending = undefined;
    schedule.problem = problem;
    schedule.failures = schedule.problem === undefined ? 0 : schedule.failures + 1;
    schedule.isProblemPassing = schedule.failures === 1;
    const retryAtMs =
      clock.nowMs() + backOffMs(schedule.failures, { firstMs: 500, maxMs: Math.min(everyMs, RETRY_MS) });
    // If a point took longer than the interval, the next one begins at once.
    schedule.dueAtMs = schedule.failures > 0 ? retryAtMs : Math.min(schedule.dueAtMs, beganMs + everyMs);
  }

  /** Sends a point. Returns why there is none to send; undefined when the other host has it. */
  async #send(schedule: Schedule, signal: AbortSignal): Promise<string | undefined> {
    const { domains, metadata, self } = this.#deps;
    await awaitDisks(this.#deps, schedule.record.domain, signal);
    if (schedule.isPointInDoubt) await untilAborted(this.#confirmPoint(schedule), signal);
    const { domain: id, host, point } = schedule.record;
    const known = await metadata.domains.get(id);
    if (known?.owner !== self) {
      this.#forget(id);
      return "the VM has left this host";
    }
    const hasOtherDisks = await untilAborted(domains.disks.prepare(known), signal);
    const isLast =
      isOffState(known.state) && !hasOtherDisks && (await this.#sources.isLast(known, host, point));
    schedule.isLast = isLast && (await this.#isStillThere(schedule, signal));
    if (schedule.isLast) return undefined;
    try {
      const problem = await this.#sendAs(() => this.#described(id), schedule, signal);
      schedule.refusedSettings = undefined;
      return problem;
    } catch (error) {
      const asAccepted = asLastAccepted(this.#deps, schedule.record, error);
      if (asAccepted === undefined) throw error;
      const problem = await this.#sendAs(() => this.#described(id).then(asAccepted), schedule, signal);
      schedule.refusedSettings = await this.#reasonOf(error, schedule);
      return problem;
    }
  }

  /** Like `#send`, with the settings that `describe` returns. */
  async #sendAs(
    describe: () => Promise<DomainRecord>,
    schedule: Schedule,
    signal: AbortSignal,
  ): Promise<string | undefined> {
    const { domains } = this.#deps;
    const { domain: id, host } = schedule.record;
    const domain = await afterLayers(this.#deps, { schedule, signal, describe });
    if (!isOffState(domain.state)) {
      const copies = this.#sources.running(id);
      if (copies === undefined) return "the VM's disks are not open";
      return void (await this.#sendFrom(copies, { schedule, signal, domain }));
    }
    const resting = await domains.exclusive(id, async () => {
      const { state, isSilent } = await domains.hypervisor(domain.hypervisor).status(id);
      return isOff(state) && !isSilent ? this.#sources.resting(await domains.mine(id)) : undefined;
    });
    if (resting === undefined) return "the VM is starting";
    const { copies, rest } = resting;
    const last = await this.#sendFrom(copies, { schedule, signal, domain }).finally(() =>
      copies.disks.close(),
    );
    await this.#sources.noteRest(domain, rest, { host, point: last });
    schedule.isLast = true;
    return undefined;
  }

  /** Whether the other host still has its last point, as far as is known. If it has not, forgets that point. */
  async #isStillThere(schedule: Schedule, signal: AbortSignal): Promise<boolean> {
    const isLost = await hasLostPoint(this.#deps, schedule, signal).catch((error: unknown) => {
      if (signal.aborted) return false;
      schedule.isLast = false;
      throw error;
    });
    if (!isLost) return true;
    await this.#forgetPoint(schedule);
    return false;
  }

  async #sendFrom(
    copies: LackingCopies,
    { schedule, signal, domain }: { schedule: Schedule; signal: AbortSignal; domain: DomainRecord },
  ): Promise<Point> {
    const { changed } = this.#deps;
    const { record: protection, limiter, more } = schedule;
    await this.newerCopies.tell(domain, protection.host, signal);
    const point = new OutgoingPoint(this.#deps, {
      domain,
      protection,
      limiter,
      ...(await this.terms(domain)),
      quiesce: more.quiesce === true,
      firstAnswers: this.#sources.firstAnswers(domain.id),
      since: (held, written) => this.#sources.since(domain, protection.host, held, written),
    });
    schedule.sending = point;
    addAbortListener(signal, () => point.end(signal.reason as Error));
    signal.throwIfAborted();
    const sent = await point.send(copies, async () => {
      const number = await this.nextNumber(domain.id);
      // Store the number before it is used: the other host takes a repeated number as a sign of a restored backup.
      await changeTerms(this.#deps, domain, (terms) => ({
        ...terms,
        number: Math.max(number, terms.number ?? 0),
      }));
      return number;
    });
    const isFirst = schedule.record.point?.generation !== sent.point.generation;
    schedule.record = { ...schedule.record, ...sent };
    schedule.sentBytesPerSecond = point.bytesPerSecond;
    schedule.notFrozen = point.notFrozen;
    await this.#store(schedule);
    if (isFirst) changed(domain.id);
    // Ignore the error: the point is complete, also if this host's file system is full.
    await noteAccepted(this.#deps, domain, protection.host).catch(() => undefined);
    return sent.point;
  }

  /** Returns the VM's record with all that another host needs to start it. */
  #described(id: string): Promise<DomainRecord> {
    const { domains } = this.#deps;
    return domains.exclusive(id, async () => domains.surveyToSave(await domains.fit(await domains.mine(id))));
  }

  /** Returns a number that no point or export of the VM has used. */
  async nextNumber(domain: string): Promise<number> {
    const { exports, terms } = this.#deps.metadata;
    const exported = (await exports.list(domain)).map(({ number }) => number);
    const stored = (await terms.get(domain))?.number ?? 0;
    const known = [...(this.#schedules.get(domain)?.values() ?? [])].map(
      ({ record }) => record.point?.number ?? 0,
    );
    const number = Math.max(this.#numbers.get(domain) ?? 0, stored, ...known, ...exported) + 1;
    this.#numbers.set(domain, number);
    return number;
  }

  async #reasonOf(error: unknown, { record: { domain, host }, more }: Schedule): Promise<string> {
    const { metadata, nameOf } = this.#deps;
    const record = await metadata.domains.get(domain).catch(() => undefined);
    return problemOf(error, {
      domain: record?.name ?? domain,
      host: await nameOf(host).catch(() => host),
      ...more,
    });
  }
}
