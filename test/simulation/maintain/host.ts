/**
 * One simulated host. It runs the daemon's own store, orders and driver. Its disk, hook and pending reboot outlive the
 * daemon; a killed daemon's promises never settle.
 */

import { Orders } from "../../../node/control/maintain/orders.ts";
import { RecordStore, type StoredRecord } from "../../../node/control/maintain/record-store.ts";
import { TurnDriver } from "../../../node/control/maintain/turn-driver.ts";
import type { HookState, Machine, TurnWork, Watch } from "../../../node/control/maintain/turn-work.ts";
import type { Answer } from "../../../protocol/maintain/lock.ts";
import type { Objection } from "../../../protocol/maintain/records.ts";
import { holdsLock } from "../../../protocol/maintain/runs.ts";
import type { Clock } from "../clock.ts";
import type { Prng } from "../prng.ts";

/** A rule that a test breaks on purpose, to show that the simulation notices. */
export type Flaw = "silence-is-consent" | "no-marker" | "hook-not-forbidden";

export type Surroundings = {
  clock: Clock;
  prng: Prng;
  flaw: Flaw | undefined;
  hosts: readonly SimulatedHost[];
  /** True with this chance in percent, until the faults end. */
  fails(percent: number): boolean;
  reaches(from: SimulatedHost, to: SimulatedHost): boolean;
  /** Notes an event, and checks the invariants. */
  tell(text: string): void;
  violate(text: string): void;
};

export type Daemon = {
  store: RecordStore;
  orders: Orders;
  driver: TurnDriver;
  sleep(ms: number): Promise<void>;
};

const SILENCE_MS = 15_000;
const FAILED: HookState = { kind: "failed", failure: { says: "the hook has failed" } };

export class SimulatedHost {
  readonly name: string;
  daemon: Daemon | undefined;
  areVmsHome = true;
  /** The runs in which the host was serviced to the end. */
  readonly serviced = new Set<string>();
  readonly #world: Surroundings;
  readonly #hasHook: boolean;
  /** Until the faults end, a reboot restarts only the daemon. */
  readonly #rebootsSoftly: boolean;
  /** The order of each request. */
  readonly #rebootRequests: string[] = [];
  readonly #hooks = new Map<string, HookState>();
  readonly #begun = new Set<string>();
  #disk: readonly StoredRecord[] = [];
  #boots = 0;
  #inhibitedUntil = 0;
  #isOff = false;
  #isRebooting = false;

  constructor(name: string, world: Surroundings) {
    this.name = name;
    this.#world = world;
    this.#hasHook = world.prng.chance(70);
    this.#rebootsSoftly = world.prng.chance(15);
  }

  /** Whether a run has taken this host down. */
  get isDown(): boolean {
    return this.#isRebooting || this.#hooks.values().some(({ kind }) => kind === "running");
  }

  start(): void {
    if (this.daemon !== undefined || this.#isOff) return;
    const { clock, prng, hosts } = this.#world;
    const sleep = (ms: number): Promise<void> =>
      new Promise((resolve) => clock.after(ms, () => this.daemon?.sleep === sleep && resolve()));
    const names = { self: this.name, nameOf: (host: string) => host };
    const store = new RecordStore(
      {
        ...names,
        members: () => hosts.map(({ name }) => name),
        sign: (record) => ({ record, bytes: new Uint8Array(), id: JSON.stringify(record) }),
        save: (records) => this.#save(records, sleep),
        onChange: (own) => {
          driver.wake();
          if (own === undefined) return;
          this.#world.tell(`${this.name} publishes ${own.id}`);
          for (const host of this.#others) if (!this.#world.fails(40)) void this.compareWith(host);
        },
      },
      this.#disk,
    );
    const orders = new Orders({ ...names, store });
    const driver: TurnDriver = new TurnDriver({
      ...{
        ...names,
        store,
        orders,
        sleep,
        work: this.#work(store, sleep),
        machine: this.#machine(store, sleep),
      },
      log: { info: () => undefined, error: () => undefined },
      wallMs: () => clock.now,
      random: () => prng.u32() / 2 ** 32,
    });
    this.daemon = { store, driver, sleep, orders };
    void driver.run();
  }

  killDaemon(): void {
    const { clock, prng } = this.#world;
    this.#world.tell(`the daemon of ${this.name} is killed`);
    this.daemon = undefined;
    clock.after(prng.between(10, 20_000), () => this.start());
  }

  powerCycle(): void {
    if (this.#isOff) return;
    const { clock, prng } = this.#world;
    this.#world.tell(`${this.name} goes off`);
    this.daemon = undefined;
    this.#isOff = true;
    this.#boots += 1;
    for (const [attempt, { kind }] of this.#hooks) if (kind === "running") this.#hooks.set(attempt, FAILED);
    clock.after(prng.between(1000, this.#world.fails(10) ? 400_000 : 30_000), () => {
      this.#isOff = false;
      this.#isRebooting = false;
      this.start();
    });
  }

  /** Sends a request. Rejects if it or its answer is lost. */
  async call<T>(to: SimulatedHost, answer: (daemon: Daemon) => Promise<T>): Promise<T> {
    const { sleep } = this.daemon!;
    const travel = async (): Promise<void> => {
      await sleep(this.#world.prng.between(1, this.#world.fails(10) ? 4000 : 50));
      if (to.daemon === undefined || !this.#world.reaches(this, to)) throw new Error("unreachable");
    };
    const ask = async (): Promise<T> => {
      await travel();
      return answer(to.daemon!).finally(travel);
    };
    return Promise.race([ask(), sleep(SILENCE_MS).then(() => Promise.reject(new Error("no answer")))]);
  }

  /** Exchanges the records of `hosts`, by default all. Returns whether both sides have stored them. */
  async compareWith(to: SimulatedHost, hosts?: readonly string[]): Promise<boolean> {
    const { store } = this.daemon!;
    const sent = store.signed(hosts);
    try {
      await store.learn(
        await this.call(to, (far) => far.store.learn(sent).then(() => far.store.signed(hosts))),
      );
      return true;
    } catch {
      return false;
    }
  }

  get #others(): SimulatedHost[] {
    return this.#world.hosts.filter((host) => host !== this);
  }

  async #save(records: readonly StoredRecord[], sleep: Daemon["sleep"]): Promise<void> {
    const { prng } = this.#world;
    await sleep(prng.between(1, this.#world.fails(5) ? 2000 : 20));
    if (this.#world.fails(2)) throw new Error("the disk is full");
    this.#disk = records;
    await sleep(1);
  }

  #work(store: RecordStore, sleep: Daemon["sleep"]): TurnWork {
    const world = this.#world;
    const act = async (watch?: Watch): Promise<Objection[]> => {
      await sleep(world.prng.between(10, 3000));
      watch?.onProgress({ done: 1, all: 1 });
      return watch?.signal.aborted || world.fails(15) ? [{ verdict: "refuse", says: "it has failed" }] : [];
    };
    const ask = async (host: SimulatedHost): Promise<[string, Answer]> => {
      const isHeard = host === this || (await this.compareWith(host, [this.name, host.name]));
      return [
        host.name,
        isHeard || world.flaw === "silence-is-consent"
          ? { kind: "answered", objections: [] }
          : { kind: "silent" },
      ];
    };
    return {
      poll: async () => new Map(await Promise.all(world.hosts.map(ask))),
      allows: () => true,
      copyAhead: (_, watch) => act(watch),
      drain: (_, watch) => {
        this.areVmsHome = false;
        return act(watch);
      },
      hasRunningVms: async () => this.areVmsHome,
      lastCheck: async () => [],
      examine: () => act(),
      bringHome: async (_, order) => {
        if (!holdsLock(store.own.turn)) world.violate(`${this.name} fetches its VMs without the lock`);
        const obstacles = await act();
        if (obstacles.length > 0 && order !== undefined) return obstacles;
        this.areVmsHome = true;
        world.tell(`the VMs of ${this.name} are home`);
        return [];
      },
    };
  }

  #machine(store: RecordStore, sleep: Daemon["sleep"]): Machine {
    const { clock, prng, flaw } = this.#world;
    const inThisBoot = (ms: number, action: () => void): void => {
      const boots = this.#boots;
      clock.after(ms, () => boots === this.#boots && action());
    };
    const wrapper = (attempt: string, run: string): void => {
      if (this.#hooks.has(attempt) && flaw !== "no-marker") return;
      if (this.#begun.has(attempt) || this.serviced.has(run))
        this.#world.violate(`${this.name} repeats its hook`);
      this.#begun.add(attempt);
      this.#hooks.set(attempt, { kind: "running", wait: { says: "the hook runs" } });
      this.#world.tell(`the hook of ${this.name} begins`);
      inThisBoot(prng.between(10, this.#world.fails(5) ? 200_000 : 20_000), () => {
        const hasFailed = this.#world.fails(15);
        this.#hooks.set(attempt, hasFailed ? FAILED : { kind: "succeeded", wantsReboot: prng.chance(50) });
        if (!hasFailed) this.serviced.add(run);
        if (this.#world.fails(20)) this.#inhibitedUntil = clock.now + prng.between(10, 200_000);
      });
    };
    return {
      bootId: () => `${this.#boots}`,
      hasHook: () => this.#hasHook,
      hookState: async ({ attempt }) => this.#hooks.get(attempt) ?? { kind: "not-begun" },
      startHook: async ({ attempt, run }) => {
        const ms = prng.between(1, this.#world.fails(30) ? 40_000 : 100);
        inThisBoot(ms, () => wrapper(attempt, run));
        await sleep(ms);
      },
      forbidHook: async ({ attempt }) => {
        if (!this.#hooks.has(attempt) && flaw !== "hook-not-forbidden") this.#hooks.set(attempt, FAILED);
      },
      inhibitors: async () => (clock.now < this.#inhibitedUntil ? [{ says: "a program inhibits it" }] : []),
      reboot: async () => {
        const { run, order } = store.own.turn!;
        if (clock.now < this.#inhibitedUntil) this.#world.violate(`${this.name} reboots over an inhibitor`);
        if (this.#rebootRequests.push(order) > 2 && this.#rebootRequests.at(-3) === order)
          this.#world.violate(`${this.name} reboots again and again`);
        this.serviced.add(run);
        if (this.#rebootsSoftly && this.#world.fails(100))
          return void clock.after(1, () => this.killDaemon());
        this.#isRebooting = true;
        this.#world.tell(`${this.name} is told to reboot`);
        inThisBoot(prng.between(1, 20_000), () => this.powerCycle());
      },
    };
  }
}
