/**
 * Empties a host, for `sojourn drain` and for `POST /drains`. It only calls RPC methods, so it runs in the command and
 * in the daemon alike.
 *
 * Each running VM is migrated or shut down. The daemon notes the VMs that it has shut down, and `undrain` starts them
 * again. If no destination is named, a VM with automatic failover moves to the host that would take it over: once it is
 * shut down, no other host restarts it. Every VM that does not end as the caller asked gets a `reason`.
 */

import { setTimeout as pause } from "node:timers/promises";
import { Semaphore } from "../../storage/queues.ts";
import type { ApiError } from "../errors/control-errors.ts";
import { NodeError } from "../errors/errors.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import type { Api, ApiEvent, ApiMethod, DomainRow, Drain, MigrationSummary, PlannedMoves } from "./api.ts";
import { DrainDestinations } from "./drain-destinations.ts";
import type { BusyOptions } from "./fields.ts";
import { HOSTS_ASKED_MAX, isOfOneHost } from "./nearest-host.ts";
import { reportNotes } from "./report-notes.ts";

/** Calls an RPC method of the daemon. Rejects with an ApiError. */
export type Call = <M extends ApiMethod>(
  method: M,
  params: Api[M]["params"],
  options?: { onEvent?: (event: ApiEvent<M>) => void },
) => Promise<Api[M]["result"]>;

export type DrainedHost = { host: string; hostName: string; self: boolean };

export type DrainPlan = {
  call: Call;
  from: DrainedHost;
  /** The destination of all VMs. `query` is what the user typed, `hostName` the resolved name. */
  to: { query: string; hostName: string } | undefined;
  /** Each VM goes to the host to which the least data has to be sent. */
  nearest: boolean;
  /** With `nearest`: the destinations to try first. By default the drain asks for a plan when it begins. */
  planned?: PlannedMoves;
  /** With `nearest`: the ids of hosts that get no VM. */
  without?: readonly string[];
  /** The VMs that are off move, too. */
  all: boolean;
  /** The options of each migration. */
  busy?: BusyOptions;
  /** A VM that cannot move to `to` or to the nearest host is shut down. Otherwise it runs on. */
  stopsUnmovable: boolean;
  /** Suspended VMs are shut down, too. Otherwise they only move, if the caller has asked for migrations. */
  includesSuspended: boolean;
  /** The host is shutting down, so any VM left running would lose power. */
  isHostStopping: boolean;
  movesAtOnce: number;
  onProgress?(progress: MigrationSummary): void;
};

/** The result of a drain for one VM. */
export type DrainedVm = Drain["domains"][number];

const POLL_MS = 500;
/**
 * Maximum number of concurrent VM shutdowns. Serial shutdowns would exceed systemd's timeout, and unlimited ones would
 * all write to the host's disks at once.
 */
const STOPS_AT_ONCE = 16;
/** A drain that does not wait indefinitely cancels a migration when its link has been down for this long. */
const LINK_DOWN_MS = 60_000;
/**
 * Like `LINK_DOWN_MS`, for a VM with failover. Its destination is a voter, and the guest must shut down before its
 * lease expires.
 */
const LEASED_LINK_DOWN_MS = 3_000;
/**
 * How long the cancellation of a migration without a link may take. After the handover, a migration cannot be
 * cancelled.
 */
const CANCEL_MS = 30_000;
/** VMs may arrive during a drain, so it lists the host's VMs again. After this many rounds it only reports new ones. */
const ROUNDS_MAX = 3;
/** Error codes that mean the VM has already moved to another host. */
const HAS_LEFT = new Set(["DOMAIN_ELSEWHERE", "NOT_OWNER", "GENERATION_PASSED", "MIGRATION_TO_SELF"]);
/** Error codes that mean the destination cannot accept any VM. */
const HOST_IS_OUT = new Set(["HOST_DEAD", "HOST_SERVICED", "HOST_TWICE", "PEER_UNREACHABLE"]);
/** Error codes that mean the host name is unknown or ambiguous. */
const NO_SUCH_HOST = new Set(["HOST_UNKNOWN", "HOST_AMBIGUOUS"]);
/** Error codes that say nothing about whether the VM can move. */
const BAD_REQUEST = new Set(["CONTROL_BAD_PARAMS", "CONTROL_TOO_MANY_REQUESTS", "USAGE"]);
/**
 * Exit codes of a failed migration. 3: the VM has arrived, but still needs its old host. 4: its host is not known yet.
 */
const [EXIT_UNFINISHED, EXIT_UNDECIDED] = [3, 4];

type Job = { row: DomainRow; vm: DrainedVm; hasArrived: boolean };
type Result = { outcome: "moved" | "stopped" | "failed"; reasons: readonly (string | undefined)[] };

export class HostDrain {
  /** The VMs of this drain. The list and its entries change while `run` works. */
  readonly vms: DrainedVm[] = [];
  readonly #plan: DrainPlan;
  readonly #jobs: Job[] = [];
  readonly #moves: Semaphore;
  readonly #stops = new Semaphore(STOPS_AT_ONCE);
  readonly #destinations: DrainDestinations;
  #isCancelled = false;

  /** `rows`: the result of `list`. */
  constructor(plan: DrainPlan, rows: readonly DomainRow[]) {
    this.#plan = plan;
    this.#destinations = new DrainDestinations(plan);
    this.#moves = new Semaphore(plan.movesAtOnce);
    this.#addJobs(rows, { hasArrived: false });
  }

  /** Resolves when no VM is `waiting` any more. Rejects only if the daemon does not list its VMs. */
  async run(): Promise<void> {
    let jobs: readonly Job[] = [...this.#jobs];
    if (this.#plan.nearest && jobs.length > 0) await this.#destinations.prepare();
    for (let round = 1; jobs.length > 0 && round <= ROUNDS_MAX; round++) {
      const { first = [], last = [] } = Object.groupBy(jobs, ({ row }) =>
        this.#destinations.isLast(row) ? "last" : "first",
      );
      for (const some of [first, last])
        await Promise.all(some.map(async (job) => finish(job, await this.#empty(job))));
      if (this.#isCancelled) return;
      jobs = this.#addJobs(await this.#plan.call("list", {}), { hasArrived: true });
    }
    for (const job of jobs) finish(job, failed("the VM arrived during the drain, and keeps running"));
  }

  /** Starts no further migration or shutdown, and cancels the migrations that can still be cancelled. */
  async cancel(): Promise<void> {
    this.#isCancelled = true;
    const moving = this.#jobs.filter(({ vm }) => vm.outcome === "waiting" && vm.migration !== undefined);
    await Promise.allSettled(moving.map(({ row }) => this.#plan.call("cancel", this.#target(row))));
  }

  #addJobs(rows: readonly DomainRow[], { hasArrived }: { hasArrived: boolean }): Job[] {
    const { from, all } = this.#plan;
    const known = new Set(this.#jobs.map(({ row }) => `${row.id} ${row.generation}`));
    const isHere = (row: DomainRow): boolean =>
      row.host === from.host && row.state !== "gone" && (all || !isOff(row));
    // A VM that an earlier command has handed over may still fetch blocks from this host.
    const isLeaving = ({ host, migration }: DomainRow): boolean =>
      !hasArrived && host !== from.host && migration?.fromName === from.hostName;
    const jobs = rows
      .filter((row) => isHere(row) || isLeaving(row))
      .filter(({ id, generation }) => !known.has(`${id} ${generation}`))
      .map((row): Job => ({ row, vm: { domain: row.id, name: row.name, outcome: "waiting" }, hasArrived }));
    this.#jobs.push(...jobs);
    this.vms.push(...jobs.map(({ vm }) => vm));
    return jobs;
  }

  #target(row: DomainRow): Target {
    return targetOf(this.#plan.from, row);
  }

  async #empty(job: Job): Promise<Result> {
    const { nearest, all, isHostStopping } = this.#plan;
    const { row } = job;
    if (row.host !== this.#plan.from.host)
      return this.#untilLeft(job).catch((error: unknown) => failed(nodeErrorOf(error).message));
    const obstacle = this.#obstacleOf(row);
    if (obstacle !== undefined) return failed(obstacle);
    // Stop a VM that arrived during the shutdown, or hosts that shut down together would pass it back and forth.
    if (job.hasArrived && isHostStopping && !isOff(row))
      return this.#stop(job, "it arrived while this host was shutting down");
    if (!nearest && this.#destinationOf(row) === undefined) return this.#stop(job, row.restart?.says);
    const first = await this.#tryToMove(job);
    if ("outcome" in first) return first;
    if (isOff(row) || !this.#mayStop(first) || (await this.#isDestinationDrained()))
      return failed(first.message);
    const stopped = await this.#stop(job, first.message);
    if (!all || stopped.outcome !== "stopped" || isHostStopping) return stopped;
    // Try again now that the VM is off: obstacles such as too little memory at the destination no longer apply.
    const second = await this.#tryToMove(job);
    if (!("outcome" in second)) return { ...stopped, reasons: [...stopped.reasons, second.message] };
    const why = `it was shut down, and stays off, because it could not move while it ran: ${first.message}`;
    return { outcome: "moved", reasons: [why, ...second.reasons] };
  }

  /** Returns why the drain can neither move the VM nor shut it down; undefined if it can try. */
  #obstacleOf(row: DomainRow): string | undefined {
    const { from, includesSuspended, isHostStopping } = this.#plan;
    if (row.state === "suspended" && !includesSuspended && !this.#isMoveAskedFor) return "it is suspended";
    if (row.state === "undecided") return "it is not yet decided which host has it";
    if (row.state === "incoming") return "it is still arriving";
    // A host that shuts down tries to stop its VMs, even if it could not find out their states.
    if (row.state !== "unknown" || (from.self && isHostStopping)) return undefined;
    return `${from.hostName} does not say whether it runs`;
  }

  /** Returns the host that the user has named, or else the one that would restart the VM. Undefined with `nearest`. */
  #destinationOf({ restart }: DomainRow): DrainPlan["to"] {
    const { nearest, to } = this.#plan;
    if (nearest || to !== undefined) return to;
    return restart?.takesOver === undefined
      ? undefined
      : { query: restart.takesOver, hostName: restart.takesOver };
  }

  /** Whether the caller requested migrations. If not, the drain migrates a VM only to avoid shutting it down. */
  get #isMoveAskedFor(): boolean {
    return this.#plan.nearest || this.#plan.to !== undefined;
  }

  /**
   * Whether to shut down a VM after a failed migration. False if it already runs at the destination. While this host
   * stays up, also false for a wrong, unreachable or drained destination, an undecided owner, and a cancelled move.
   */
  #mayStop({ code, exitCode, detail }: ApiError): boolean {
    const { to, stopsUnmovable, isHostStopping } = this.#plan;
    if (this.#isCancelled || exitCode === EXIT_UNFINISHED) return false;
    if (this.#isMoveAskedFor && !stopsUnmovable) return false;
    const isUntried = (to !== undefined && NO_SUCH_HOST.has(code)) || BAD_REQUEST.has(code);
    const isOut = this.#isMoveAskedFor && (HOST_IS_OUT.has(code) || detail?.areHostsOut === true);
    const isCancelled = this.#isMoveAskedFor && code === "MIGRATION_CANCELLED";
    return isHostStopping || (exitCode !== EXIT_UNDECIDED && !isUntried && !isOut && !isCancelled);
  }

  /** Whether this host stays up, and the named one is in maintenance: while it shuts down, it refuses every VM. */
  async #isDestinationDrained(): Promise<boolean> {
    const { call, to, isHostStopping } = this.#plan;
    if (to === undefined || isHostStopping) return false;
    const hosts = await call("hosts", {}).catch(() => []);
    return hosts.some(({ hostName, maintenance }) => hostName === to.hostName && maintenance !== undefined);
  }

  /** Returns the result if the VM has left the host, and else the error. */
  async #tryToMove(job: Job): Promise<Result | ApiError> {
    try {
      return { outcome: "moved", reasons: [await this.#moves.run(() => this.#moveAway(job))] };
    } catch (error) {
      delete job.vm.to;
      delete job.vm.migration;
      return nodeErrorOf(error);
    }
  }

  /**
   * Moves the VM away, or waits for a migration that an earlier command has begun. Returns a remark on where it went.
   */
  async #moveAway(job: Job): Promise<string | undefined> {
    const { call, from, to } = this.#plan;
    const { row } = job;
    // If the VM already waits for a migration to a different host, cancel that migration.
    if (to !== undefined && row.migration?.phase === "waiting" && row.migration.toName !== to.hostName)
      await call("cancel", this.#target(row));
    try {
      return await this.#move(job, row);
    } catch (error) {
      const { code } = nodeErrorOf(error);
      if (code !== "MIGRATION_BUSY" && !HAS_LEFT.has(code)) throw error;
      const settled = await this.#untilSettled(row);
      if (settled.host !== from.host) return this.#noteArrival(job, settled);
      if (code !== "MIGRATION_BUSY") throw error;
      return this.#move(job, settled);
    }
  }

  /** Waits for another command's migration to finish after its handover. */
  async #untilLeft(job: Job): Promise<Result> {
    const settled = await this.#untilSettled(job.row);
    if (settled.host === this.#plan.from.host)
      return failed("the VM's migration was undone, and the VM is here again");
    return { outcome: "moved", reasons: [this.#noteArrival(job, settled)] };
  }

  /** Notes where another command has taken the VM. Returns a remark if the user has named a different host. */
  #noteArrival({ vm }: Job, { hostName }: DomainRow): string | undefined {
    const { to } = this.#plan;
    vm.to = hostName;
    return to === undefined || to.hostName === hostName
      ? undefined
      : `another command moved it to ${hostName}`;
  }

  async #move(job: Job, row: DomainRow): Promise<string | undefined> {
    const to = this.#destinationOf(row);
    if (to !== undefined) return this.#migrate(job, row, to);
    if (row.migration !== undefined)
      throw new NodeError("MIGRATION_BUSY", { domain: row.name, migration: row.migration.migration });
    const tried: string[] = [];
    let refusal: unknown;
    while (tried.length < HOSTS_ASKED_MAX) {
      const { host, hostName } = await this.#destinations.next(row, tried).catch((error: unknown) => {
        throw refusal ?? error;
      });
      tried.push(host);
      try {
        return await this.#migrate(job, row, { query: host, hostName });
      } catch (error) {
        if (!isOfOneHost(nodeErrorOf(error))) throw error;
        refusal = error;
      }
    }
    throw refusal;
  }

  /**
   * Migrates the VM. If the link fails, waits indefinitely only when the user requested the migration and this host
   * stays up. Otherwise cancels the migration, because the destination may have shut down too.
   */
  async #migrate({ vm }: Job, row: DomainRow, to: NonNullable<DrainPlan["to"]>): Promise<string | undefined> {
    const { call, isHostStopping, busy = {} } = this.#plan;
    this.#refuseCancelled();
    vm.to = to.hostName;
    const obstacle = await this.#divertReplicas(row, to.query);
    const isPatient = this.#isMoveAskedFor && !isHostStopping;
    const watch = new LinkWatch(row, to.hostName, () => call("cancel", this.#target(row)));
    const onEvent = (progress: MigrationSummary): void => {
      vm.migration = progress.migration;
      this.#plan.onProgress?.(progress);
      if (!isPatient) watch.see(progress);
    };
    const params = {
      ...this.#target(row),
      to: to.query,
      ...(Object.keys(busy).length > 0 && { options: busy }),
    };
    const report = await watch.around(call("migrate", params, { onEvent })).catch(async (error: unknown) => {
      const { code, message: reason } = nodeErrorOf(error);
      if (!isPatient || code !== "MIGRATION_FAILED" || !(await this.#isSilent(row, to.hostName))) throw error;
      throw new NodeError("PEER_UNREACHABLE", { host: to.hostName, reason }, { cause: error });
    });
    const { wasRestarted, bootNotes = [] } = report;
    const restart = wasRestarted
      ? ["it wrote too much memory to move while it ran, and was restarted", ...bootNotes]
      : [];
    const isHere = report.replicationChanges?.some((change) => change.to === this.#plan.from.hostName);
    const why = isHere && obstacle !== undefined ? [`its replica has no other place: ${obstacle}`] : [];
    return [...restart, ...reportNotes(report), ...why].join("; ") || undefined;
  }

  /** Keeps the VM's replicas off a host that is emptied of everything. Returns why that has failed, if it has. */
  async #divertReplicas(row: DomainRow, to: string): Promise<string | undefined> {
    const { call, all, isHostStopping } = this.#plan;
    if (!all || isHostStopping) return undefined;
    const { obstacle } = await call("divert-replicas", {
      domain: row.id,
      generation: row.generation,
      to,
    }).catch((error: unknown) => ({
      obstacle: nodeErrorOf(error).message,
    }));
    this.#refuseCancelled();
    return obstacle;
  }

  /** Whether the VM's host cannot reach `hostName` right now. Gossip would take some seconds to notice. */
  async #isSilent({ id }: DomainRow, hostName: string): Promise<boolean> {
    const plan = await this.#plan.call("plan", { domain: id }).catch(() => []);
    return plan.some((row) => row.hostName === hostName && !row.reachable);
  }

  /**
   * Waits until no migration of the VM needs this host any more, and returns where the VM is then. Throws
   * MIGRATION_BUSY or MIGRATION_UNFINISHED if the link to the destination stays down.
   */
  async #untilSettled(before: DomainRow): Promise<DomainRow> {
    const limitMs = this.#plan.isHostStopping ? linkDownMsOf(before) : LINK_DOWN_MS;
    let connectedAtMs = performance.now();
    for (;;) {
      const row = await this.#plan.call("show", { domain: before.id });
      const { migration, name, hostName } = row;
      if (migration === undefined) return row;
      if (migration.connected) connectedAtMs = performance.now();
      if (performance.now() - connectedAtMs > limitMs) {
        if (hostName === migration.fromName)
          throw new NodeError("MIGRATION_BUSY", { domain: name, migration: migration.migration });
        throw new NodeError("MIGRATION_UNFINISHED", {
          domain: name,
          host: hostName,
          reason: "the link is down",
        });
      }
      await pause(POLL_MS);
    }
  }

  /** Shuts the VM down. `why`: the reason why it does not move. */
  async #stop(job: Job, why: string | undefined): Promise<Result> {
    const result = await this.#stops
      .run(() => this.#shutDown(job, { mayCancel: this.#plan.isHostStopping }))
      .catch((error: unknown) => failed(nodeErrorOf(error).message));
    return { ...result, reasons: [why, ...result.reasons] };
  }

  /** Shuts the VM down. Also succeeds if it is already off or has left the host. */
  async #shutDown(job: Job, { mayCancel }: { mayCancel: boolean }): Promise<Result> {
    const { row } = job;
    this.#refuseCancelled();
    try {
      return { outcome: "stopped", reasons: await this.#callStop(row) };
    } catch (error) {
      const { code, detail } = nodeErrorOf(error);
      const stays = "`undrain` does not start it";
      if (code === "DOMAIN_DESTROYED")
        return { outcome: "stopped", reasons: [`another command powered it off; ${stays}`] };
      if (code === "DOMAIN_STATE" && detail?.state === "shutoff")
        return { outcome: "stopped", reasons: [`it was off already; ${stays}`] };
      if (code === "DOMAIN_STATE" && detail?.state === "crashed")
        return { outcome: "stopped", reasons: ["it had crashed; `undrain --crashed` starts it"] };
      if (HAS_LEFT.has(code)) return this.#untilLeft(job);
      if (code !== "MIGRATION_BUSY" || !mayCancel) throw error;
      // Cancel the migration: it may take longer than the host's shutdown allows. Blocks already sent are kept.
      const cancelled = this.#plan.call("cancel", this.#target(row)).catch(() => undefined);
      await Promise.race([cancelled, pause(CANCEL_MS, undefined, { ref: false })]);
      return this.#shutDown(job, { mayCancel: false });
    }
  }

  /** Shuts a VM down, and has it noted for `undrain`. Returns the daemon's warnings. */
  async #callStop(row: DomainRow): Promise<readonly string[]> {
    return (await this.#plan.call("stop", { ...this.#target(row), drain: true })).notes ?? [];
  }

  #refuseCancelled(): void {
    if (this.#isCancelled) throw new NodeError("USAGE", { reason: "the drain was cancelled" });
  }
}

/** Cancels a migration whose link stays down, and ends the wait for it. */
class LinkWatch {
  readonly #row: DomainRow;
  readonly #destination: string;
  readonly #cancel: () => Promise<unknown>;
  readonly #abandoned = Promise.withResolvers<never>();
  #timer: NodeJS.Timeout | undefined;
  #hasCancelled = false;

  constructor(row: DomainRow, destination: string, cancel: () => Promise<unknown>) {
    this.#row = row;
    this.#destination = destination;
    this.#cancel = cancel;
  }

  see({ connected, phase }: MigrationSummary): void {
    if (connected || phase === "waiting") this.#clear();
    else this.#timer ??= setTimeout(() => this.#giveUp(), linkDownMsOf(this.#row));
  }

  /** Waits for the migration. Throws PEER_UNREACHABLE if it was cancelled, and MIGRATION_UNFINISHED if it cannot be. */
  async around<T>(migration: Promise<T>): Promise<T> {
    try {
      return await Promise.race([migration, this.#abandoned.promise]);
    } catch (error) {
      if (!this.#hasCancelled || nodeErrorOf(error).code !== "MIGRATION_CANCELLED") throw error;
      const reason = `the link was down for ${linkDownMsOf(this.#row) / 1000} s, so the migration was cancelled`;
      throw new NodeError("PEER_UNREACHABLE", { host: this.#destination, reason });
    } finally {
      this.#clear();
    }
  }

  #giveUp(): void {
    this.#hasCancelled = true;
    // Ignore a failed cancellation: it shows in the migration's own result, or the timer below ends the wait.
    this.#cancel().catch(() => undefined);
    const facts = { domain: this.#row.name, host: this.#destination, reason: "the link is down" };
    this.#timer = setTimeout(
      () => this.#abandoned.reject(new NodeError("MIGRATION_UNFINISHED", facts)),
      CANCEL_MS,
    );
  }

  #clear(): void {
    clearTimeout(this.#timer);
    this.#timer = undefined;
  }
}

/** Begins or ends a host's maintenance, and returns its state. */
export function setMaintenance(
  call: Call,
  { host }: DrainedHost,
  on: boolean,
): Promise<Api["maintenance"]["result"]> {
  return call("maintenance", { host, on });
}

/** The parameters that identify a VM in `start`, `stop`, `migrate` and `cancel`. */
export type Target = { domain: string; generation?: number; anywhere?: boolean };

/** Identifies the VM for a command. Adds a remote VM's generation, so the command does nothing if it has moved. */
export function targetOf({ self }: Pick<DrainedHost, "self">, { id, generation }: DomainRow): Target {
  return self ? { domain: id } : { domain: id, generation, anywhere: true };
}

function linkDownMsOf({ restart }: DomainRow): number {
  return restart === undefined ? LINK_DOWN_MS : LEASED_LINK_DOWN_MS * restart.patience;
}

function isOff({ state }: DomainRow): boolean {
  return state === "shutoff" || state === "crashed";
}

function failed(reason: string): Result {
  return { outcome: "failed", reasons: [reason] };
}

function finish({ vm }: Job, { outcome, reasons }: Result): void {
  const texts = [...new Set(reasons.filter((reason) => reason !== undefined))];
  vm.outcome = outcome;
  if (texts.length > 0) vm.reason = texts.join("; ");
}
