/** Carries out the actions of this host's turn with the daemon's own RPC methods, so that the audit log has them. */

import { join } from "node:path";
import { z } from "zod";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { type Answer, unaccepted } from "../../../protocol/maintain/lock.ts";
import type { Objection, Order, Turn } from "../../../protocol/maintain/records.ts";
import { Lanes } from "../../../storage/turns.ts";
import type { Answerer } from "../../contract/answerer.ts";
import type { MigrationSummary, PlannedMove, PlannedMoves } from "../../contract/api.ts";
import { type Call, type DrainedHost, HostDrain } from "../../contract/drain.ts";
import { fetchBack } from "../../contract/way-back.ts";
import type { TurnWork, Watch } from "../../control/maintain/turn-work.ts";
import { ApiError } from "../../errors/control-errors.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { ApiDeps } from "../deps.ts";
import { named } from "../words.ts";
import { isOn, memberFacts, ownOutages, ownVms, unfinishedWork } from "./member-facts.ts";
import { objectionsTo } from "./objections.ts";
import { lostPoints, neverRestarting, unmovable } from "./outlook.ts";

const Travellers = z.object({ run: z.string(), domains: z.array(z.string()) });

const MOVES_AT_ONCE = 16;
const PROGRESS_MS = 1000;

export class HostWork implements TurnWork {
  readonly #deps: ApiDeps;
  readonly #dispatcher: Answerer;
  readonly #home: DrainedHost;
  /** The VMs that the drain sent away. The turn is done when this host owns them again, whatever gossip says. */
  readonly #travellers: JsonFile<z.infer<typeof Travellers>>;
  /** The members of an earlier version, by the last poll. They would not give a VM back. */
  #older: string[] = [];

  constructor(deps: ApiDeps, dispatcher: Answerer) {
    this.#deps = deps;
    this.#dispatcher = dispatcher;
    this.#home = { host: deps.self, hostName: deps.hostName, self: true };
    this.#travellers = new JsonFile(join(deps.dataDir, "maintain-vms.json"), {
      schema: Travellers,
      empty: { run: "", domains: [] },
      onDamage: (error) =>
        deps.log.warn("the list of the VMs that left for maintenance cannot be read", { error }),
    });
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
    this.#older = answers.flatMap(([host, { kind }]) => (kind === "older" ? [host] : []));
    return new Map([...answers, [self, { kind: "answered", objections }]]);
  }

  allows(host: string): boolean {
    return this.#deps.allowed.allows(host, "maintain");
  }

  async copyAhead(order: Order, { signal, onProgress }: Watch): Promise<Objection[]> {
    await this.#call("maintenance", { on: true, run: order.run });
    const { domains: moves } = await this.#plan(order);
    const obstacles = [...unmovable(moves), ...(await this.#newOutages(order))];
    if (obstacles.length > 0) return obstacles;
    const lanes = new Lanes(this.#deps.migrationsAtOnceMax);
    let done = 0;
    const tell = (): void => onProgress({ done, all: moves.length });
    const copy = async (move: PlannedMove): Promise<void> => {
      if (!signal.aborted) await this.#copy(move, signal, tell);
      done += 1;
      tell();
    };
    await Promise.all(moves.map((move) => lanes.run(() => copy(move))));
    return [];
  }

  async drain(order: Order, { signal, onProgress }: Watch): Promise<Objection[]> {
    const { run } = order;
    const { maintain, log } = this.#deps;
    await this.#call("maintenance", { on: true, run });
    const planned = await this.#plan(order);
    const rows = await this.#call("list", {});
    const moving = new Set(rows.flatMap(({ id, migration }) => (migration === undefined ? [] : [id])));
    // The migrations of an earlier daemon go on, and their destinations refuse a second one.
    const waiting = planned.domains.filter(({ domain }) => !moving.has(domain));
    const obstacles = [...unmovable(waiting), ...unaccepted(order, lostPoints(waiting))];
    if (obstacles.length > 0) return obstacles;
    // A VM that another host's drain has brought here keeps its first home.
    const own = planned.domains
      .map(({ domain }) => domain)
      .filter((id) => rows.find((row) => row.id === id)?.home === undefined);
    await this.#travellers.change(() => ({
      run,
      domains: [...new Set([...this.#travellersOf(run), ...own])],
    }));
    const tell = (): void =>
      onProgress({
        done: work.vms.filter(({ outcome }) => outcome === "moved").length,
        all: work.vms.length,
      });
    const work: HostDrain = new HostDrain(
      {
        call: this.#call,
        from: this.#home,
        to: undefined,
        nearest: true,
        planned,
        without: this.#avoided(order),
        all: false,
        busy: neverRestarting(this.#deps, order.busy),
        stopsUnmovable: false,
        includesSuspended: true,
        isHostStopping: false,
        movesAtOnce: MOVES_AT_ONCE,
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
    return unmovable(failed.map(({ name, reason = "" }) => ({ name, obstacle: reason })));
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
    const { self, hostName, placements } = this.#deps;
    const travellers = this.#travellersOf(run);
    // A migration that an ended drain could not cancel would take its VM away afterwards.
    const leaving = (await ownVms(this.#deps)).filter(
      ({ id, migration }) => migration?.fromName === hostName && travellers.includes(id),
    );
    if (leaving.length > 0)
      return [
        { verdict: "wait", says: `the migration of ${named(leaving.map(({ name }) => name))} is not over` },
      ];
    await this.#call("maintenance", { on: false, run });
    const isHome = (id: string): boolean => placements.view(id)?.claim.host === self;
    const results = await fetchBack({
      call: this.#call,
      home: this.#home,
      busy: neverRestarting(this.#deps, order?.busy ?? {}),
      onProgress: whenAdvancing(() =>
        onProgress({ done: travellers.filter(isHome).length, all: travellers.length }),
      ),
    });
    const failed = results.filter(({ outcome }) => outcome === "failed");
    if (failed.length > 0)
      return failed.map(({ name, reason }) => ({
        verdict: "refuse",
        says: `${name} cannot return: ${reason}`,
      }));
    return (await this.#call("list", {}))
      .filter(({ id, host, state }) => travellers.includes(id) && host !== self && state !== "gone")
      .map(({ name, hostName: there }) => ({
        verdict: "refuse",
        says: `${name} is still on ${there}`,
        remedy: `type ${toType`sojourn migrate ${name} ${hostName}`} on ${there}`,
      }));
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
    return this.#call("drain-plan", { without: this.#avoided(order), forecast: false });
  }

  #avoided({ without }: Order): string[] {
    return [...without, ...this.#older];
  }

  #travellersOf(run: string): readonly string[] {
    const stored = this.#travellers.read();
    return stored.run === run ? stored.domains : [];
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
