/**
 * Operators start, resume and end maintenance runs on any host, while daemons die, hosts lose power, writes fail and the
 * network splits. No two hosts may be down at once, none while its VMs are on it, and no hook may run twice. No host
 * may reboot over an inhibitor, or more than twice for one order. When the faults end, resuming must finish every run.
 */

import type { Order } from "../../../protocol/maintain/records.ts";
import { isFinished, isOverdue, openOrders, stoppedBy } from "../../../protocol/maintain/runs.ts";
import { Clock } from "../clock.ts";
import { Prng } from "../prng.ts";
import { type Flaw, SimulatedHost, type Surroundings } from "./host.ts";

const FAULTS_MS = 400_000;
const HEALING_MS = 3_000_000;
const TIMEOUT_MS = 120_000;

export class MaintainWorld implements Surroundings {
  readonly clock = new Clock();
  readonly prng: Prng;
  readonly flaw: Flaw | undefined;
  readonly hosts: readonly SimulatedHost[];
  readonly story: string[] = [];
  violation: string | undefined;
  #cutOff = new Set<SimulatedHost>();
  #ids = 0;

  constructor(seed: number, flaw?: Flaw) {
    this.prng = new Prng(seed);
    this.flaw = flaw;
    this.hosts = [..."abcde"].slice(0, this.prng.between(2, 5)).map((name) => new SimulatedHost(name, this));
  }

  /** How often a host was serviced. */
  get turns(): number {
    return this.hosts.reduce((sum, { serviced }) => sum + serviced.size, 0);
  }

  async run(): Promise<this> {
    for (const host of this.hosts) host.start();
    this.#disturb();
    this.#gossip();
    while (this.violation === undefined && (this.clock.now < FAULTS_MS || !this.#isSettled())) {
      if (this.clock.now > FAULTS_MS + HEALING_MS) this.violate("the runs do not finish");
      this.clock.next()!();
      // Let all promises settle before time goes on.
      await new Promise((resolve) => process.nextTick(resolve));
    }
    return this;
  }

  fails(percent: number): boolean {
    return this.clock.now < FAULTS_MS && this.prng.chance(percent);
  }

  reaches(from: SimulatedHost, to: SimulatedHost): boolean {
    return this.#cutOff.has(from) === this.#cutOff.has(to) && !this.fails(2);
  }

  tell(text: string): void {
    this.story.push(`${Math.round(this.clock.now)} ms  ${text}`);
    const down = this.hosts.filter(({ isDown }) => isDown);
    if (down.length > 1) this.violate("two hosts are down");
    if (down.some(({ areVmsHome }) => areVmsHome)) this.violate("a host is down with its VMs");
  }

  violate(text: string): void {
    this.violation ??= text;
  }

  #isSettled(): boolean {
    return this.hosts.every(({ daemon, areVmsHome }) => {
      if (daemon === undefined || !areVmsHome) return false;
      const { own, records } = daemon.store;
      return (own.turn === undefined || isFinished(own.turn)) && openOrders(records).length === 0;
    });
  }

  #disturb(): void {
    const { prng, clock, hosts } = this;
    const host = prng.pick(hosts);
    const some = (): SimulatedHost[] => hosts.filter(() => prng.chance(50));
    const start = (by: SimulatedHost, chosen: readonly SimulatedHost[]): void =>
      this.#give(by, { run: `run${++this.#ids}`, hosts: chosen.map(({ name }) => name) });
    const heal = (): void => this.#cutOff.clear();
    const calm = (): void => {
      heal();
      this.#resume(host, { onlyIfStopped: true });
    };
    const actions = [
      () => start(host, some()),
      // Runs without a common host both start, so only the lock keeps them apart.
      () => some().forEach((each) => void start(each, [each])),
      () => this.#resume(host, { onlyIfStopped: false }),
      () => some().forEach((each) => void this.#resume(each, { onlyIfStopped: true })),
      () => prng.chance(50) && host.daemon?.orders.end().catch(() => undefined),
      () => host.killDaemon(),
      () => hosts.find(({ areVmsHome }) => !areVmsHome)?.killDaemon(),
      () => {
        const serviced = hosts.find(({ daemon }) => daemon?.store.own.turn?.step === "servicing");
        serviced?.killDaemon();
        if (serviced !== undefined) host.daemon?.orders.end().catch(() => undefined);
      },
      () => prng.chance(30) && host.powerCycle(),
      () => (this.#cutOff = new Set(some())),
      heal,
      calm,
    ];
    (clock.now < FAULTS_MS ? prng.pick(actions) : calm)();
    clock.after(prng.between(0, 15_000), () => this.#disturb());
  }

  #gossip(): void {
    const [from, to] = [this.prng.pick(this.hosts), this.prng.pick(this.hosts)];
    if (from !== to && from.daemon !== undefined) void from.compareWith(to);
    from.daemon?.driver.wake();
    this.clock.after(3000, () => this.#gossip());
  }

  #resume(by: SimulatedHost, { onlyIfStopped }: { onlyIfStopped: boolean }): void {
    const records = by.daemon?.store.records ?? new Map();
    const open = openOrders(records);
    const last = open.find((order) => order.by === by.name) ?? open[0];
    if (last === undefined) return;
    const isStopped = stoppedBy(records, last) !== undefined || isOverdue(records, last, this.clock.now);
    if (isStopped || !onlyIfStopped) this.#give(by, last);
  }

  #give(by: SimulatedHost, { run, hosts }: Pick<Order, "run" | "hosts">): void {
    const id = `order${++this.#ids}`;
    const order = {
      id,
      run,
      hosts,
      atMs: this.clock.now,
      without: [],
      accepted: [],
      timeoutMs: TIMEOUT_MS,
      busy: {},
    };
    const deliver = async (name: string): Promise<void> => {
      const to = this.hosts.find((host) => host.name === name)!;
      if (!(await by.compareWith(to))) throw new Error(`${name} does not answer`);
      await by.call(to, ({ orders }) => orders.accept({ order: id, by: by.name }));
    };
    by.daemon?.orders.give(order, deliver).catch(({ message }) => this.tell(`${id} is refused: ${message}`));
  }
}
