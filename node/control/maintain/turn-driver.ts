/**
 * Takes this host through its turn of a maintenance run. Each pass reads the stored record, and does what its step
 * needs. A step is stored before its action, so a new daemon just continues.
 */

import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { obstaclesIn } from "../../../protocol/maintain/lock.ts";
import type { Failure, Objection, Order, Step, Turn } from "../../../protocol/maintain/records.ts";
import {
  hostsLeft,
  isEnded,
  isFinished,
  isOverdue,
  stoppedBy,
  validOrder,
  withEnded,
} from "../../../protocol/maintain/runs.ts";
import { usualWait } from "../../../protocol/maintain/waits.ts";
import { formatDuration } from "../../system/durations.ts";
import type { Log } from "../../system/log.ts";
import type { Orders } from "./orders.ts";
import type { RecordStore } from "./record-store.ts";
import type { Machine, TurnWork, Watch } from "./turn-work.ts";

export type TurnDriverDeps = {
  self: string;
  store: RecordStore;
  orders: Pick<Orders, "withdraw">;
  work: TurnWork;
  machine: Machine;
  log: Pick<Log, "info" | "error">;
  nameOf(host: string): string;
  wallMs(): number;
  sleep(ms: number): Promise<void>;
  random(): number;
};

/** A refusal must last this long to stop the run: links, leases and clocks need a moment after a reboot. */
const GRACE_MS = 120_000;
const LOOK_MS = 500;
const RETRY_MS_MAX = 10_000;
/** How often a long copy publishes that it still makes progress. */
const HEARTBEAT_MS = 30_000;
const TEXT_LENGTH_MAX = 1000;
/** One request may be lost with a daemon that dies. If two bring no new boot, more would not either. */
const REBOOT_REQUESTS_MAX = 2;
const SAME_BOOT: Failure = {
  says: "it was told to reboot, and its daemon has restarted, but not its kernel",
  remedy: "reboot it by hand, or make its reboot hook start a new kernel, which a soft reboot does not",
};

export class TurnDriver {
  readonly #deps: TurnDriverDeps;
  #news = Promise.withResolvers<void>();
  #isStopped = false;
  #hasPolled = false;
  #retries = 0;
  #refusedSinceMs: number | undefined;
  /** The order for which this daemon has asked the system to reboot. */
  #rebootedFor: string | undefined;

  constructor(deps: TurnDriverDeps) {
    this.#deps = deps;
  }

  /** Works until `stop`. Never rejects. */
  async run(): Promise<void> {
    const { log, sleep } = this.#deps;
    while (!this.#isStopped) {
      this.#news = Promise.withResolvers();
      try {
        if ((await this.#pass()) === "idle") await this.#news.promise;
      } catch (error) {
        log.error("the state of a maintenance run could not be saved", { error });
        await sleep(RETRY_MS_MAX);
      }
    }
  }

  /** Call this when a record or the list of members has changed. */
  wake(): void {
    this.#news.resolve();
  }

  /** Begins no further action. Migrations and the hook go on. */
  stop(): void {
    this.#isStopped = true;
    this.wake();
  }

  async #pass(): Promise<"idle" | "busy"> {
    const { store, work, machine } = this.#deps;
    await this.#followOrders();
    const { turn, accepted } = store.own;
    if (turn === undefined || isFinished(turn)) return "idle";
    if (!this.#hasPolled) {
      // Learn what has happened while the daemon was down.
      await work.poll();
      this.#hasPolled = true;
      return "busy";
    }
    const order = validOrder(store.records, turn, "started");
    const hasRebooted = turn.step === "rebooting" && machine.bootId() !== turn.bootId;
    // The end of an order may be known before the start of the resume that replaces it.
    if (order === undefined && accepted !== undefined) return "idle";
    if (order !== undefined && !hasRebooted && !this.#mayAct(turn, order)) return "idle";
    try {
      if (hasRebooted) await this.#advance(turn, "checking");
      else await (order === undefined ? this.#windUp(turn) : this.#step(turn, order));
    } catch (error) {
      await this.#putOff(turn, [{ verdict: "refuse", ...failureOf(error) }]);
    }
    return "busy";
  }

  #mayAct(turn: Turn, order: Order): boolean {
    const { self, store } = this.#deps;
    if (turn.failure !== undefined) return false;
    if (turn.step !== "waiting") return true;
    return hostsLeft(store.records, order)[0] === self && stoppedBy(store.records, order) === undefined;
  }

  /** Begins an accepted order when it has started, and forgets one that was withdrawn. */
  async #followOrders(): Promise<void> {
    const { store, orders, machine } = this.#deps;
    await orders.withdraw();
    const { accepted: offer, turn: last, started } = store.own;
    // Repeat the end of this host's own order, in case the host that ended it is revoked.
    if (started !== undefined && isEnded(store.records, started))
      await store.change((own) => ({ ended: withEnded(store.records, own, [started.id]) }));
    if (offer === undefined) return;
    const hasHookFailed =
      last?.step === "servicing" &&
      last.failure !== undefined &&
      (await machine.hookState(last)).kind === "failed";
    await store.change(({ accepted, turn }) => {
      if (accepted === undefined || validOrder(store.records, accepted, "offered") !== undefined) return {};
      const order = validOrder(store.records, accepted, "started");
      if (order === undefined) return { accepted: undefined };
      const { id, run, timeoutMs, atMs } = order;
      const terms = { order: id, by: accepted.by, run, timeoutMs, progressAtMs: atMs };
      this.#forgetRetries();
      if (turn?.run !== run) return { accepted: undefined, turn: { ...terms, step: "waiting", attempt: id } };
      const cleared = { failure: undefined, waitsFor: undefined, isLate: undefined, rebootRequests: 0 };
      const resumed = { ...turn, ...terms, ...cleared };
      return { accepted: undefined, turn: hasHookFailed ? { ...resumed, attempt: id } : resumed };
    });
  }

  async #step(turn: Turn, order: Order): Promise<void> {
    const { work } = this.#deps;
    switch (turn.step) {
      case "waiting":
        // Ask once without the lock, so that a host which has to wait anyway blocks no other run.
        if (await this.#isCleared(turn, order)) await this.#update(turn, { step: "locked" });
        return;
      case "locked": {
        const obstacles = await this.#ask(turn, order);
        if (obstacles.length === 0 && this.#isInForce(turn) && !this.#isOverdue(turn))
          return this.#advance(turn, "copying");
        await this.#update(turn, { step: "waiting" });
        return this.#backOff();
      }
      case "copying":
        return this.#moveAway(turn, "draining", (watch) => work.copyAhead(order, watch));
      case "draining":
        return this.#moveAway(turn, "servicing", async (watch) => {
          // The copy may have taken hours.
          const obstacles = await this.#ask(turn, order);
          return obstacles.length > 0 ? obstacles : work.drain(order, watch);
        });
      case "servicing":
        return this.#service(turn, order);
      case "rebooting":
        return this.#reboot(turn, order);
      case "checking":
        return this.#conclude(turn, "returning", await work.examine());
      default:
        return this.#bringHome(turn, order);
    }
  }

  async #bringHome(turn: Turn, order: Order | undefined): Promise<void> {
    const outcome = await this.#watch(turn, (watch) => this.#deps.work.bringHome(turn, order, watch));
    const obstacles = outcome.filter(({ verdict }) => verdict !== "note");
    if (obstacles.length > 0) return this.#putOff(turn, obstacles);
    const note = outcome.map(({ says }) => says).join("; ");
    await this.#advance(turn, order === undefined ? "ended" : "done", {
      note: note.slice(0, TEXT_LENGTH_MAX) || undefined,
    });
  }

  async #moveAway(
    turn: Turn,
    next: Step,
    act: (watch: Watch) => Promise<readonly Objection[]>,
  ): Promise<void> {
    const obstacles = this.#isOverdue(turn) ? [] : await this.#watch(turn, act);
    if (this.#isOverdue(turn)) return this.#fail(turn, turn.waitsFor ?? this.#usualWait(turn));
    if (this.#isInForce(turn)) await this.#conclude(turn, next, obstacles);
  }

  async #service(turn: Turn, order: Order): Promise<void> {
    const { machine, work } = this.#deps;
    const reboot = (): Promise<void> => this.#advance(turn, "rebooting", { bootId: machine.bootId() });
    const hook = await machine.hookState(turn);
    if (hook.kind === "running") return this.#waitFor(turn, hook.wait);
    if (hook.kind === "failed") return this.#fail(turn, hook.failure);
    if (hook.kind === "succeeded") return hook.wantsReboot ? reboot() : this.#advance(turn, "checking");
    if (await work.hasRunningVms()) return this.#update(turn, { step: "draining" });
    if (!(await this.#isCleared(turn, order))) return;
    if (!machine.hasHook()) return reboot();
    await machine.startHook(turn);
    await this.#update(turn, this.#progress(turn));
  }

  async #reboot(turn: Turn, order: Order): Promise<void> {
    const { machine } = this.#deps;
    if (this.#rebootedFor === order.id) {
      const wait = this.#usualWait(turn);
      return this.#isOverdue(turn) ? this.#fail(turn, wait) : this.#waitFor(turn, wait);
    }
    const { isRebootAsked, rebootRequests = isRebootAsked ? 1 : 0 } = turn;
    if (rebootRequests >= REBOOT_REQUESTS_MAX || (rebootRequests > 0 && this.#isOverdue(turn)))
      return this.#fail(turn, SAME_BOOT);
    if (!(await this.#isCleared(turn, order))) return;
    await this.#update(turn, {
      // Only the first request renews the time limit.
      ...(rebootRequests === 0 && this.#progress(turn)),
      isRebootAsked: true,
      rebootRequests: rebootRequests + 1,
    });
    if (this.#isStopped) return;
    this.#rebootedFor = order.id;
    try {
      await machine.reboot();
    } catch (error) {
      await this.#update(turn, { isRebootAsked, rebootRequests });
      // A program has taken its lock since the check. The next pass waits for it.
      if ((await machine.inhibitors()).length > 0) this.#rebootedFor = undefined;
      else
        await this.#fail(turn, {
          says: `it cannot reboot: ${messageOf(error)}`,
          remedy: "reboot it by hand",
        });
    }
  }

  /** Leaves a run that was ended. The lock stays while the hook runs, or a reboot may still come. */
  async #windUp(turn: Turn): Promise<void> {
    const { machine } = this.#deps;
    if (turn.step === "waiting" || turn.step === "locked") return this.#advance(turn, "ended");
    if (turn.step === "returning" && turn.failure === undefined) return this.#bringHome(turn, undefined);
    await machine.forbidHook(turn);
    if (turn.step === "rebooting" && turn.isRebootAsked && !this.#isOverdue(turn))
      return this.#waitFor(turn, this.#usualWait(turn));
    const hook = await machine.hookState(turn);
    return hook.kind === "running" ? this.#waitFor(turn, hook.wait) : this.#advance(turn, "returning");
  }

  /** Waits a moment for the hook or the reboot. Publishes what it waits for, once that has lasted a while. */
  async #waitFor(turn: Turn, wait: Failure): Promise<void> {
    const { wallMs, sleep } = this.#deps;
    // Ignore a failed write: the next pass repeats it.
    if (wallMs() - turn.progressAtMs >= graceMsOf(turn))
      await this.#update(turn, { waitsFor: summaryOf([wait]) }).catch(() => undefined);
    await sleep(LOOK_MS);
  }

  #usualWait(turn: Turn): Failure {
    const { self, nameOf } = this.#deps;
    return usualWait(turn.step, nameOf(self)) ?? noProgress(turn);
  }

  /** Asks all members whether this host may go on. If not, waits a while or stops the run. */
  async #isCleared(turn: Turn, order: Order): Promise<boolean> {
    const { work, machine } = this.#deps;
    const obstacles = await this.#ask(turn, order);
    if (turn.step !== "waiting") obstacles.push(...(await work.lastCheck(order)));
    if (turn.step === "rebooting")
      for (const inhibitor of await machine.inhibitors()) obstacles.push({ verdict: "wait", ...inhibitor });
    if (!this.#isInForce(turn)) return false;
    if (obstacles.length > 0) await this.#putOff(turn, obstacles);
    else if (this.#isOverdue(turn)) await this.#fail(turn, turn.waitsFor ?? noProgress(turn));
    else return true;
    return false;
  }

  async #ask({ by }: Turn, order: Order): Promise<Objection[]> {
    const { self, store, work, nameOf } = this.#deps;
    const answers = await work.poll();
    const obstacles = obstaclesIn({ self, order, records: store.records, answers, nameOf });
    if (by === self || work.allows(by)) return obstacles;
    const remedy = `type ${toType`sojourn allow ${nameOf(by)} --maintain`} on ${nameOf(self)}`;
    return [{ verdict: "refuse", says: `it no longer lets ${nameOf(by)} maintain it`, remedy }];
  }

  /** Runs a long action, and publishes its progress. Its signal fires when the run ends or is overdue. */
  async #watch<T>(turn: Turn, act: (watch: Watch) => Promise<T>): Promise<T> {
    const { store, sleep, wallMs } = this.#deps;
    const stop = new AbortController();
    let news: Turn["vms"];
    const result = act({ signal: stop.signal, onProgress: (vms) => (news = vms) });
    const settled = Promise.allSettled([result]);
    while ((await Promise.race([settled, sleep(LOOK_MS)])) === undefined && !this.#isStopped) {
      if (!this.#isInForce(turn) || this.#isOverdue(turn)) stop.abort();
      const { vms, progressAtMs } = store.own.turn ?? turn;
      const isDue = wallMs() - progressAtMs > Math.min(HEARTBEAT_MS, turn.timeoutMs / 4);
      const isCancelled = stop.signal.aborted && turn.step !== "returning";
      if (news === undefined || isCancelled || (news.done === vms?.done && !isDue)) continue;
      const fields = { ...this.#progress(turn), vms: news };
      news = undefined;
      // A failed write must not leave the action running unwatched.
      await this.#update(turn, fields).catch(() => undefined);
    }
    return result;
  }

  #conclude(turn: Turn, next: Step, obstacles: readonly Objection[]): Promise<void> {
    return obstacles.length === 0 ? this.#advance(turn, next) : this.#putOff(turn, obstacles);
  }

  /** Publishes what the host waits for, and waits. Stops the run if the obstacle has lasted too long. */
  async #putOff(turn: Turn, obstacles: readonly Objection[]): Promise<void> {
    const nowMs = this.#deps.wallMs();
    const refusals = obstacles.filter(({ verdict }) => verdict !== "wait");
    const reason = summaryOf(refusals.length > 0 ? refusals : obstacles);
    this.#refusedSinceMs = refusals.length > 0 ? (this.#refusedSinceMs ?? nowMs) : undefined;
    const hasLasted = nowMs - (this.#refusedSinceMs ?? nowMs) >= graceMsOf(turn);
    if (hasLasted || this.#isOverdue(turn)) await this.#fail(turn, reason);
    else await this.#update(turn, { waitsFor: reason });
    await this.#backOff();
  }

  /** The wait is random, so that two rivals do not meet again. */
  #backOff(): Promise<void> {
    const { sleep, random } = this.#deps;
    this.#retries += 1;
    return sleep(Math.min(RETRY_MS_MAX, this.#retries * LOOK_MS) * (0.5 + random() / 2));
  }

  #forgetRetries(): void {
    this.#retries = 0;
    this.#refusedSinceMs = undefined;
  }

  async #fail(turn: Turn, failure: Failure): Promise<void> {
    const { store, log } = this.#deps;
    // No resume follows an ended run, so a host that cannot fetch its VMs must give up its lock.
    const isLast =
      turn.step === "returning" &&
      store.own.accepted === undefined &&
      validOrder(store.records, turn, "started") === undefined;
    log.error("a maintenance run has stopped", { run: turn.run, step: turn.step, reason: failure.says });
    await this.#update(turn, {
      failure: summaryOf([failure]),
      waitsFor: undefined,
      ...(isLast && { step: "ended" }),
    });
    this.#forgetRetries();
  }

  async #advance(turn: Turn, step: Step, fields: Partial<Turn> = {}): Promise<void> {
    await this.#update(turn, {
      ...this.#progress(turn),
      step,
      failure: undefined,
      vms: undefined,
      ...fields,
    });
    this.#forgetRetries();
    this.#deps.log.info("maintenance step", { run: turn.run, step });
  }

  /** Returns the fields that record progress. A run that counted as stopped stays stopped. */
  #progress(turn: Turn): Partial<Turn> {
    const isLate = this.#isOverdue(turn) || turn.failure !== undefined;
    return { progressAtMs: this.#deps.wallMs(), waitsFor: undefined, ...(isLate && { isLate }) };
  }

  #update(turn: Turn, fields: Partial<Turn>): Promise<void> {
    return this.#deps.store.change((own) =>
      this.#isCurrent(turn) ? { turn: { ...own.turn!, ...fields } } : {},
    );
  }

  /** False if the daemon stops, or if a recovered record has replaced the turn during this pass. */
  #isCurrent({ order, step, failure }: Turn): boolean {
    const { turn } = this.#deps.store.own;
    return (
      !this.#isStopped && turn?.order === order && turn.step === step && turn.failure?.says === failure?.says
    );
  }

  #isInForce(turn: Turn): boolean {
    return this.#isCurrent(turn) && validOrder(this.#deps.store.records, turn, "started") !== undefined;
  }

  #isOverdue(turn: Turn): boolean {
    const { store, wallMs } = this.#deps;
    const order = validOrder(store.records, turn, "started");
    if (order !== undefined) return isOverdue(store.records, order, wallMs());
    return wallMs() - (store.own.turn ?? turn).progressAtMs > turn.timeoutMs;
  }
}

function noProgress({ timeoutMs }: Turn): Failure {
  return { says: `it made no progress for ${formatDuration(timeoutMs)}` };
}

function graceMsOf({ timeoutMs }: Turn): number {
  return Math.min(GRACE_MS, timeoutMs / 4);
}

function failureOf(error: unknown): Failure {
  const { remedy } = error as { remedy?: string };
  return { says: messageOf(error), ...(remedy !== undefined && { remedy }) };
}

/** Returns the first reason, cut to fit into a record, and counts the others. */
function summaryOf([first, ...others]: readonly Failure[]): Failure {
  const remedy = first!.remedy?.slice(0, TEXT_LENGTH_MAX);
  const more =
    others.length === 0
      ? ""
      : ` (and ${others.length} more ${others.length === 1 ? "obstacle" : "obstacles"})`;
  const says = first!.says.slice(0, TEXT_LENGTH_MAX - more.length) + more;
  return { says, ...(remedy !== undefined && { remedy }) };
}
