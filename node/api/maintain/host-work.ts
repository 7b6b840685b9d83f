/** Carries out the actions of this host's turn with the daemon's own RPC methods, so that the audit log has them. */

import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { type Answer, unaccepted } from "../../../protocol/maintain/lock.ts";
import type { Objection, Order, Turn } from "../../../protocol/maintain/records.ts";
import { Semaphore } from "../../../storage/queues.ts";
import type { Answerer } from "../../contract/answerer.ts";
import type { Api, DomainRow, MigrationSummary, PlannedMove, PlannedMoves } from "../../contract/api.ts";
import { type Call, type DrainedHost, HostDrain } from "../../contract/drain.ts";
import { type Absence, absenceOf, putBack, type ReturnedVm } from "../../contract/way-back.ts";
import type { TurnWork, Watch } from "../../control/maintain/turn-work.ts";
import { ApiError } from "../../errors/control-errors.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ApiDeps } from "../deps.ts";
import { VmsInUse } from "../drain/vms-in-use.ts";
import { hostNameOf } from "../names.ts";
import { named } from "../words.ts";
import { isOn, memberFacts, ownOutages, ownVms, unfinishedWork } from "./member-facts.ts";
import { type OwnVm, objectionsTo } from "./objections.ts";
import {
  drainedRisk,
  lostPoints,
  neverRestarting,
  readersOf,
  unmovable,
  waitsOfMoves,
  whyNotServiced,
} from "./outlook.ts";
import { differencesFrom, lostReplicas } from "./turn-result.ts";
import { type Found, TurnVms } from "./turn-vms.ts";

const PROGRESS_MS = 1000;

export class HostWork implements TurnWork {
  readonly #deps: ApiDeps;
  readonly #dispatcher: Answerer;
  readonly #home: DrainedHost;
  readonly #vms: TurnVms;

  constructor(deps: ApiDeps, dispatcher: Answerer) {
    this.#deps = deps;
    this.#dispatcher = dispatcher;
    this.#home = { host: deps.self, hostName: deps.hostName, self: true };
    this.#vms = new TurnVms(deps);
  }

  async objectionsTo(host: string): Promise<Objection[]> {
    return objectionsTo(await memberFacts(this.#deps), host);
  }

  async poll(): Promise<Map<string, Answer>> {
    const {
      self,
      maintain: { link },
    } = this.#deps;
    const objections = await this.objectionsTo(self);
    const answers = await Promise.all(
      link.others().map(async (host) => [host, await link.ask(host)] as const),
    );
    return new Map([...answers, [self, { kind: "answered", objections }]]);
  }

  allows(host: string): boolean {
    return this.#deps.allowed.allows(host, "maintain");
  }

  async copyAhead(order: Order, { signal, onProgress }: Watch): Promise<Objection[]> {
    await this.#enter(order);
    const { domains: moves } = await this.#plan(order);
    const obstacles = [...(await this.#obstaclesTo(order, moves)), ...(await unfinishedWork(this.#deps))];
    if (obstacles.length > 0) return obstacles;
    const slots = new Semaphore(this.#deps.migrationsAtOnceMax);
    let done = 0;
    const tell = (): void => onProgress({ done, all: moves.length });
    const copy = async (move: PlannedMove): Promise<void> => {
      if (!signal.aborted) await this.#copy(move, signal, tell);
      done += 1;
      tell();
    };
    await Promise.all(moves.map((move) => slots.run(() => copy(move))));
    return [];
  }

  async drain(order: Order, { signal, onProgress }: Watch): Promise<Objection[]> {
    const { run } = order;
    const { maintain, log } = this.#deps;
    await this.#enter(order);
    const planned = await this.#plan(order);
    const rows = await this.#call("list", {});
    const moving = new Set(rows.flatMap(({ id, migration }) => (migration === undefined ? [] : [id])));
    // The migrations of an earlier daemon go on, and their destinations refuse a second one.
    const waiting = planned.domains.filter(({ domain }) => !moving.has(domain));
    const obstacles = await this.#obstaclesTo(order, waiting);
    if (obstacles.length > 0) return obstacles;
    const waits = new Map<string, Objection>();
    const tell = (): void =>
      onProgress({
        done: work.vms.filter(({ outcome }) => outcome === "moved").length,
        all: work.vms.length,
      });
    const work: HostDrain = new HostDrain(
      {
        call: this.#notingDoubts(run, this.#sparingReaders(waits)),
        from: this.#home,
        to: undefined,
        nearest: true,
        planned,
        without: order.without,
        all: false,
        busy: neverRestarting(this.#deps, order.busy),
        stopsUnmovable: false,
        includesSuspended: true,
        isHostStopping: false,
        // A migration in the queue would end a backup that begins while it waits.
        movesAtOnce: this.#deps.migrationsAtOnceMax,
        onProgress: whenAdvancing(tell),
      },
      rows,
    );
    signal.throwIfAborted();
    signal.addEventListener("abort", () => void work.cancel(), { once: true });
    await work.run();
    const failed = work.vms.filter(({ outcome }) => outcome !== "moved");
    for (const { name, outcome, reason } of work.vms)
      if (reason !== undefined)
        log.warn("a remark on a VM's move for maintenance", { name, outcome, reason });
    if (failed.length === 0) await maintain.doctor.remember(run);
    return failed.flatMap(
      ({ domain, name, reason = "" }) => waits.get(domain) ?? unmovable([{ name, obstacle: reason }]),
    );
  }

  /** Repeats the checks of the plan, which may be hours old. */
  async #obstaclesTo(order: Order, moves: readonly PlannedMove[]): Promise<Objection[]> {
    const refusal = await whyNotServiced(this.#deps, this.#deps.self);
    return [
      ...(refusal === undefined ? [] : [refusal]),
      ...unmovable(moves),
      ...unaccepted(order, lostPoints(moves)),
      ...(await this.#newOutages(order)),
      ...(await waitsOfMoves(this.#deps, moves)),
    ];
  }

  async hasRunningVms(): Promise<boolean> {
    return (await ownVms(this.#deps)).some(isOn);
  }

  async lastCheck(order: Order): Promise<Objection[]> {
    const obstacles = [...(await unfinishedWork(this.#deps)), ...(await this.#newOutages(order))];
    const running = (await ownVms(this.#deps)).filter(isOn).map(({ name }) => name);
    if (running.length === 0) return obstacles;
    const remedy = `type \`sojourn drain --nearest\` on ${this.#deps.hostName}`;
    return [{ verdict: "refuse", says: `it runs ${named(running)} again`, remedy }, ...obstacles];
  }

  examine(): Promise<Objection[]> {
    return this.#deps.maintain.doctor.news();
  }

  async bringHome({ run }: Turn, order: Order | undefined, { onProgress }: Watch): Promise<Objection[]> {
    const { self, hostName, placements, labels } = this.#deps;
    await this.#begin(run, order);
    const { domains: travellers } = this.#vms.of(run);
    // A migration that an ended drain could not cancel would take its VM away afterwards.
    const leaving = (await ownVms(this.#deps)).filter(
      ({ id, migration }) => migration?.fromName === hostName && travellers.includes(id),
    );
    if (leaving.length > 0)
      return [
        { verdict: "wait", says: `the migration of ${named(leaving.map(({ name }) => name))} is not over` },
      ];
    await this.#endMaintenance(run);
    const isHome = (id: string): boolean => placements.view(id)?.claim.host === self;
    const waits = new Map<string, Objection>();
    const results = await putBack(
      {
        call: this.#notingDoubts(run, this.#sparingReaders(waits)),
        home: this.#home,
        busy: neverRestarting(this.#deps, order?.busy ?? {}),
        // A migration in the queue would end a backup that begins while it waits.
        movesAtOnce: this.#deps.migrationsAtOnceMax,
        onProgress: whenAdvancing(() =>
          onProgress({ done: travellers.filter(isHome).length, all: travellers.length }),
        ),
        onStart: ({ id, name }, remark) =>
          this.#vms.change(run, ({ drained, notes }) => ({
            drained: drained.filter((each) => each !== id),
            notes: [...new Set([...notes, `${name} ${remark}`])],
          })),
      },
      await this.#absences(run),
    );
    const failed = results.filter(({ outcome }) => outcome === "failed");
    if (failed.length > 0) return failed.map((vm) => waits.get(vm.domain) ?? notBack(vm, isHome(vm.domain)));
    const found = this.#vms.of(run);
    const rows = await this.#call("list", {});
    return [
      ...differencesFrom(found, {
        self,
        hostName,
        rows,
        isReleased: ({ id, host }) => labels.isReleased(id, host),
      }),
      ...(await this.#lostReplicas(found.replicas, rows)),
      ...found.notes.map((says): Objection => ({ verdict: "note", says })),
    ];
  }

  async #lostReplicas(found: Found["replicas"], rows: readonly DomainRow[]): Promise<Objection[]> {
    const { self, data } = this.#deps;
    const namesOf = (hosts: readonly string[]): string[] => hosts.map((host) => hostNameOf(this.#deps, host));
    const notes: Objection[] = [];
    for (const { id, name, host, state } of rows) {
      const before = found[id];
      if (!before?.length || host !== self || state === "gone") continue;
      const now = await data().replication.replicaHosts(id);
      notes.push(...lostReplicas(name, { before: namesOf(before), now: namesOf(now) }));
    }
    return notes;
  }

  /** Notes, once in each run, what an earlier drain has left. Call it before the turn enters maintenance. */
  async #begin(run: string, order: Order | undefined): Promise<void> {
    if (this.#vms.has(run)) return;
    const { self, labels } = this.#deps;
    const { maintenance } = labels.ofHost(self);
    const isDrained = maintenance !== undefined && maintenance.run === undefined;
    // If the maintenance is this run's, then version 0.5.0 has begun the turn, or the list was lost.
    const fetchesAll = isDrained ? order?.accepted.includes(drainedRisk(self)) : maintenance?.run === run;
    const away = fetchesAll ? [] : await this.#call("away-from-home", {});
    await this.#vms.change(run, () => ({
      running: [],
      staying: away.map(({ id }) => id),
      staysDrained: isDrained && !fetchesAll,
    }));
  }

  /** Enters maintenance, and notes the VMs that are on. */
  async #enter(order: Order): Promise<void> {
    const { run } = order;
    await this.#begin(run, order);
    await this.#call("maintenance", { on: true, run });
    await this.#vms.add(run, (await ownVms(this.#deps)).filter(isOn));
  }

  async #endMaintenance(run: string): Promise<void> {
    const { self, labels } = this.#deps;
    if (!this.#vms.of(run).staysDrained) return void (await this.#call("maintenance", { on: false, run }));
    await labels.changeHost((host) => {
      if (host.maintenance?.run !== run) return host;
      const { run: _, ...maintenance } = host.maintenance;
      return { ...host, maintenance };
    });
    void labels.tellAll(self);
  }

  /** Returns the VMs to fetch, and those that are here but may have to be started. */
  async #absences(run: string): Promise<Absence[]> {
    const { domains, running = domains, staying, staysDrained } = this.#vms.of(run);
    const away = (await this.#call("away-from-home", {}))
      .filter(({ id }) => !staying.includes(id))
      .map(absenceOf);
    // A VM loses its home when it arrives, and the daemon may end before it has started the VM.
    const stopped = away.filter(({ wasDrained }) => wasDrained).map(({ id }) => id);
    await this.#vms.change(run, ({ drained }) => ({
      drained: [...drained.filter((id) => away.every((vm) => vm.id !== id)), ...stopped],
    }));
    // An operator's `drain` has its own list. A damaged one must not keep the other VMs away.
    const notes = await this.#call("drained", {}).catch(() => []);
    // A turn that ends an earlier drain starts that drain's VMs too, unless they have been on another host since.
    const isNoted = ({ id }: OwnVm): boolean => {
      const generation = this.#deps.placements.view(id)?.claim.generation;
      return (
        !staysDrained &&
        notes.some((note) => note.domain === id && (note.generation ?? generation) === generation)
      );
    };
    const off = (await ownVms(this.#deps)).filter(
      (vm) => !isOn(vm) && (domains.includes(vm.id) || isNoted(vm)),
    );
    const here = off.map(({ id, name }) => ({ id, name, isAway: false, wasRunning: false }));
    const drained = [
      ...this.#vms.of(run).drained,
      ...notes.map(({ domain }) => domain).filter((id) => here.some((vm) => vm.id === id)),
    ];
    return [...away, ...here].map((vm) => ({
      ...vm,
      wasRunning: domains.includes(vm.id) ? running.includes(vm.id) : vm.wasRunning,
      wasDrained: drained.includes(vm.id),
    }));
  }

  /** Returns a `call` that adds its migrations' doubts to the run's notes: a check may have raised them after the plan. */
  #notingDoubts(run: string, call: Call): Call {
    return async (method, params, how) => {
      const result = await call(method, params, how);
      const doubts = method === "migrate" ? (result as Api["migrate"]["result"]).doubts : undefined;
      if (doubts !== undefined)
        await this.#vms.change(run, ({ notes }) => ({ notes: [...new Set([...notes, ...doubts])] }));
      return result;
    };
  }

  /** Returns a `call` that begins no migration which would end a backup. It notes in `waits` why the VM stays. */
  #sparingReaders(waits: Map<string, Objection>): Call {
    const { self, placements } = this.#deps;
    const inUse = new VmsInUse(this.#deps);
    return async (method, params, how) => {
      if (method === "migrate") {
        const { domain, to } = params as Api["migrate"]["params"];
        const { name = domain, host = self } = placements.view(domain)?.claim ?? {};
        const [wait] = await readersOf(inUse, { domain, name }, to === self ? host : to);
        if (wait !== undefined) {
          waits.set(domain, wait);
          throw new NodeError("USAGE", { reason: wait.says });
        }
      }
      return this.#call(method, params, how);
    };
  }

  /** A failed copy stops nothing: the migration then sends the whole disks, or names the obstacle. */
  async #copy({ domain, to }: PlannedMove, signal: AbortSignal, onProgress: () => void): Promise<void> {
    const { replication } = this.#deps.data();
    const { host, hostName: name } = to!;
    let leftBytes: number | undefined;
    const look = async (): Promise<void> => {
      if (signal.aborted) await replication.endCopyAhead(domain, host);
      const before = leftBytes;
      leftBytes = await replication.copyAheadLeft(domain, host);
      if (leftBytes !== before) onProgress();
    };
    const timer = setInterval(() => look().catch(() => undefined), PROGRESS_MS).unref();
    try {
      await replication.copyAhead(domain, { host, name });
    } catch (error) {
      this.#deps.log.warn("a VM's disks were not copied ahead", {
        domain,
        to: name,
        reason: messageOf(error),
      });
    } finally {
      clearInterval(timer);
    }
  }

  async #newOutages(order: Order): Promise<Objection[]> {
    return unaccepted(order, await ownOutages(this.#deps, await ownVms(this.#deps)));
  }

  #plan(order: Order): Promise<PlannedMoves> {
    return this.#call("drain-plan", { without: order.without, forecast: false });
  }

  readonly #call: Call = async (method, given, { onEvent } = {}) => {
    // `HostDrain` makes plans of its own after a failure.
    const params = method === "drain-plan" ? { ...given, isRoundTrip: true } : given;
    const answer = await this.#dispatcher.answer(
      { method, params },
      {
        caller: { kind: "user", name: "sojourn maintain" },
        from: "local",
        emit: (event) => onEvent?.(event as never),
        signal: new AbortController().signal,
      },
    );
    if ("error" in answer) throw new ApiError(answer.error);
    return answer.result as never;
  };
}

function notBack({ name, reason }: ReturnedVm, isHome: boolean): Objection {
  if (isHome) return { verdict: "refuse", says: `${name} is not back: ${reason}` };
  const remedy = `remove the cause, or let it stay: ${toType`sojourn label ${name} --no-home`} on its present host`;
  return { verdict: "refuse", says: `${name} cannot return: ${reason}`, remedy };
}

/** A migration also reports while its link is down. This calls `tell` only when it has got further. */
function whenAdvancing(tell: () => void): (progress: MigrationSummary) => void {
  const reached = new Map<string, string>();
  return ({ migration, phase, sentBytes, memoryBytes, remainingBlocks, connected }) => {
    const mark = `${phase} ${sentBytes} ${memoryBytes} ${remainingBlocks}`;
    // Comparing large disks sends little for a long time.
    if (connected && (phase === "reconciling" || reached.get(migration) !== mark)) tell();
    reached.set(migration, mark);
  };
}
