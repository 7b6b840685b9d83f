/**
 * Simulates a few hosts and one domain that moves among them, with an unreliable network and power supply. One seed
 * determines everything that happens.
 *
 * These parts are real: both state machines of a migration, the generation log (which says what was written during
 * each stay on a host), the choice of the blocks to send, and the stores that track written and missing blocks, with
 * their logs. These are simulated: network, disks, hypervisors, journals, guest, and the two drivers.
 * README.md lists its faults and its rules.
 */

import * as destinationMachine from "../../protocol/destination.ts";
import type { HostId, MigrationId } from "../../protocol/messages.ts";
import * as sourceMachine from "../../protocol/source.ts";
import { Clock } from "./clock.ts";
import { Daemon, Host, type Surroundings } from "./daemon.ts";
import { DestinationDriver } from "./destination-driver.ts";
import { SECTOR_BYTES } from "./disk.ts";
import { initialTokens, sourceContext } from "./domain.ts";
import { ContentModel, encodeSectors, type Token } from "./guest.ts";
import { SimHypervisor } from "./hypervisor.ts";
import { Invariants } from "./invariants.ts";
import { Journal } from "./journal.ts";
import { type NetworkFaults, SessionEnd } from "./network.ts";
import { drawOptions, type Options } from "./options.ts";
import { Prng } from "./prng.ts";
import { Process } from "./process.ts";
import { type Begun, SourceDriver, type SourceSession } from "./source-driver.ts";
import { standingOf } from "./standing.ts";
import { createDirtyLogs, GuestVbds, imageOf, makeImages } from "./vbds.ts";
import { Verdict } from "./verdict.ts";
import { destroyGuest, mayStart } from "./virsh.ts";
import { checkRead, Workload } from "./workload.ts";

const MS_PER_HOP_MAX = 60_000;
const FORGETTING_MS_MAX = 60_000;

export type Outcome = {
  completed: number;
  aborted: number;
  crashes: number;
  virtualMs: number;
  events: number;
};

export type WorldOptions = { verbose?: boolean; options?: Partial<Options> };

export class World {
  readonly seed: number;
  readonly options: Options;
  readonly transcript: string[] = [];
  readonly #isVerbose: boolean;
  readonly #clock = new Clock();
  readonly #prng: Prng;
  readonly #hosts: Host[];
  readonly #model: ContentModel;
  readonly #workload: Workload;
  readonly #around: Surroundings;
  readonly #sessions = new Set<SessionEnd<never, never>>();
  readonly #networkFaults: NetworkFaults;
  readonly #invariants: Invariants;
  #migrations = 0;
  /** True after the operator has shut the domain down, until the operator starts it. */
  #isOff = false;
  #sessionsMade = 0;
  #failure: Verdict | undefined;
  #stalledUntilMs = 0;
  /** The hosts whose journal cannot be written because its disk is full, each with the time at which that ends. */
  readonly #fullUntilMs = new Map<HostId, number>();
  /** True once all migrations are over. Then no more faults happen, and the final state is checked. */
  #isOver = false;
  readonly #outcome: Outcome = { completed: 0, aborted: 0, crashes: 0, virtualMs: 0, events: 0 };

  /** `options` replaces some of the options that are drawn from the seed. */
  constructor(seed: number, { verbose = false, options: fixed }: WorldOptions = {}) {
    this.seed = seed;
    this.#isVerbose = verbose;
    this.#prng = new Prng(seed);
    const options = { ...drawOptions(this.#prng, new Prng(~seed)), ...fixed };
    this.options = options;
    const tokens = options.sizes.map((sizeBytes) => initialTokens(this.#prng, sizeBytes));
    this.#model = new ContentModel(tokens);
    this.#workload = new Workload({
      clock: this.#clock,
      prng: this.#prng,
      options,
      model: this.#model,
      wrong: (what) => this.#wrong(what),
      log: (who, what) => this.#log(who, what),
    });
    this.#hosts = Array.from({ length: options.hosts }, (_, index) => this.#makeHost("ABC"[index]!));
    this.#invariants = new Invariants({
      hosts: this.#hosts,
      model: this.#model,
      wrong: (what) => this.#wrong(what),
    });
    this.#networkFaults = {
      ...options.network,
      memoryDelayMsMax: options.memoryDelayMsMax,
      breakingPerMille: () => (this.#isCalm ? 0 : options.network.breakingPerMille),
      stallMs: () => Math.max(0, this.#stalledUntilMs - this.#clock.now),
    };
    this.#around = this.#makeSurroundings();
    this.#makeDomain(this.#hosts[0]!, tokens);
    this.#schedule();
  }

  /** Runs the world until all migrations are over, and checks the final state. Throws a `Verdict` on failure. */
  async run(): Promise<Outcome> {
    const limitMs = this.options.calmAtMs + this.options.hops * MS_PER_HOP_MAX + FORGETTING_MS_MAX;
    try {
      await this.#runUntil(() => this.#hasEnded(), limitMs);
      this.#isOver = true;
      this.#workload.rest();
      await this.#runUntil(() => this.#workload.isQuiet, limitMs);
      await this.#checkContent(limitMs);
      this.#checkLeftovers();
    } catch (error) {
      throw error instanceof Verdict ? error : new Verdict("crash", error);
    }
    this.#outcome.virtualMs = this.#clock.now;
    return this.#outcome;
  }

  async #runUntil(done: () => boolean, limitMs: number): Promise<void> {
    await settled();
    while (!done()) {
      const action = this.#clock.next();
      if (action === undefined)
        throw new Verdict("stuck", "nothing is scheduled", standingOf(this.#hosts, this.#workload));
      if (this.#clock.now > limitMs)
        throw new Verdict("stuck", "no end in sight", standingOf(this.#hosts, this.#workload));
      action();
      await settled();
      this.#outcome.events += 1;
      this.#invariants.checkRunner({ isOff: this.#isOff });
      if (this.#failure !== undefined) throw this.#failure;
    }
  }

  /** Makes a host with a simulated hypervisor and journal. */
  #makeHost(name: HostId): Host {
    const host: Host = new Host(
      name,
      new SimHypervisor({
        quiet: () => this.#workload.isQuiet,
        resumed: () => this.#workload.resumed(host),
      }),
      new Journal(
        () => (this.#isCalm ? 0 : this.options.journalFailingPercent),
        () => !this.#isCalm && this.#clock.now < (this.#fullUntilMs.get(name) ?? 0),
      ),
    );
    return host;
  }

  #makeDomain(host: Host, tokens: readonly (readonly Token[])[]): void {
    const { sizes, memory } = this.options;
    makeImages(host, sizes);
    for (const [vbd, sectors] of tokens.entries()) {
      const image = imageOf(host, vbd)!;
      image.write(0, encodeSectors(sectors));
      image.sync(image.mark());
    }
    const { state } = host.journal;
    host.journal.state = { ...state, domain: { generation: 1, owner: host.name }, copy: { kind: "live" } };
    const pages = Array.from({ length: memory.pages }, (_, page) => page + 1);
    for (const each of this.#hosts) this.#startDaemon(each, 0);
    host.hypervisor.start({ pages, steps: 0 });
  }

  #makeSurroundings(): Surroundings {
    const { options } = this;
    return {
      options,
      log: (who, what) => this.#log(who, what),
      wrong: (what) => this.#wrong(what),
      broken: (error) => {
        this.#failure ??= new Verdict("crash", error);
      },
      faults: {
        disk: { failing: () => 0 },
        hypervisorRefuses: () => !this.#isCalm && this.#prng.chance(options.hypervisorRefusesPercent),
        flushFails: () => !this.#isCalm && this.#prng.chance(options.flushFailingPercent),
        answerMs: () => this.#prng.between(0, options.answerMsMax),
      },
      dial: (from, to, migration) => this.#dial(from, to, migration),
      exported: (host) => this.#workload.reconnected(host),
      handedOver: (host) => {
        this.#log(host.name, () => "═ its generation ends here");
        this.#invariants.handedOver(host);
      },
      resumed: (host) => this.#invariants.checkMemory(host),
      aborted: () => {
        this.#outcome.aborted += 1;
      },
      replicaKept: (driver) => {
        this.#outcome.completed += 1;
        this.#invariants.replicaKept(driver);
      },
      replicaOffered: (host, generation) => this.#invariants.checkReplica(host, generation),
    };
  }

  /** Starts a host's daemon after a delay. The daemon first restores the migrations in its journal. */
  #startDaemon(host: Host, delayMs: number): void {
    this.#clock.after(delayMs, () => {
      const process = new Process({
        clock: this.#clock,
        prng: this.#prng,
        risk: {
          perMille: () => (this.#isCalm ? 0 : this.options.dyingPerMille),
          strike: (_, where) => this.#strike(host, where),
        },
      });
      // While the guest runs here, its disk does not fail: such an error would go to the guest, which is not tested
      // here. While the host receives a copy, the daemon has to handle disk errors.
      const disk = {
        failing: () => (this.#isCalm || host.ownsDomain ? 0 : this.options.diskFailingPerMille),
      };
      const faults = { ...this.#around.faults, disk };
      const daemon = new Daemon(
        host,
        process,
        { ...this.#around, faults },
        `session-${++this.#sessionsMade}`,
      );
      void this.#boot(daemon).catch((error: unknown) => {
        if (process.alive) this.#failure ??= new Verdict("crash", error);
      });
    });
  }

  async #boot(daemon: Daemon): Promise<void> {
    const { host, process } = daemon;
    const { domain, entries } = host.journal.state;
    const resumes = [...entries.values()].some(
      ({ role, record }) => role === "destination" && record.phase === "owner",
    );
    host.daemon = daemon;
    if (host.ownsDomain && !resumes) {
      const { generation } = domain!;
      if (generation === 1 && host.boots === 1 && !host.files.has("dirty-0")) {
        await createDirtyLogs(daemon.vbdParts, generation);
      }
      daemon.export(await GuestVbds.open(daemon.vbdParts, { generation }));
    }
    for (const [migration, entry] of entries) {
      if (!process.alive) return;
      if (entry.role === "source") {
        const [state, effects] = sourceMachine.restore(entry.record);
        await this.#startSource(daemon, { ...entry, migration, state }, effects);
      } else {
        const [initial, effects] = destinationMachine.restore(entry.record);
        const driver = new DestinationDriver(daemon, { migration, source: entry.peer, initial });
        daemon.destinations.set(migration, driver);
        await driver.start(effects);
      }
    }
    if (process.alive) daemon.isReady = true;
  }

  async #startSource(
    daemon: Daemon,
    { migration, peer, generation, state }: Begun,
    effects: readonly sourceMachine.SourceEffect[],
  ): Promise<void> {
    const ids = { migration, destination: peer, generation };
    const driver = new SourceDriver(
      daemon,
      sourceContext(daemon.host, this.options, { ...ids, isOff: this.#isOff }),
      state,
    );
    daemon.sources.set(migration, driver);
    await driver.start(effects);
  }

  #strike(host: Host, where: string): void {
    if (this.#prng.chance(this.options.dyingByPowerPercent)) this.#losePower(host, where);
    else this.#kill(host, where);
  }

  #kill(host: Host, where: string): void {
    const { daemon } = host;
    if (daemon === undefined || !daemon.process.alive) return;
    this.#log(host.name, () => `✗ the daemon is killed (${where})`);
    this.#outcome.crashes += 1;
    daemon.process.die();
    host.hypervisor.domain?.outgoing?.cancel();
    this.#dropSessions();
    this.#startDaemon(host, this.#prng.between(1, 400));
  }

  #losePower(host: Host, where: string): void {
    const { daemon } = host;
    if (daemon === undefined || !daemon.process.alive) return;
    this.#log(host.name, () => `✗ the power is lost (${where})`);
    this.#outcome.crashes += 1;
    daemon.process.die();
    host.hypervisor.destroy();
    if (host.ownsDomain) {
      this.#workload.died();
      this.#model.lostPower();
    }
    for (const file of host.files.values()) file.losePower(this.#prng);
    host.boots += 1;
    host.bootId = `boot-${host.boots}`;
    this.#dropSessions();
    this.#startDaemon(host, this.#prng.between(1, 800));
  }

  /** Breaks the sessions of dead processes, so that the other side notices. */
  #dropSessions(): void {
    for (const session of this.#sessions) {
      if (session.isBetweenLiving) continue;
      this.#sessions.delete(session);
      session.break();
    }
  }

  /**
   * Opens a session from one daemon to another. Returns undefined if the other daemon does not run or is not ready.
   */
  #dial(from: Daemon, to: HostId, migration: MigrationId): SourceSession | undefined {
    const daemon = this.#hosts.find(({ name }) => name === to)!.daemon;
    if (daemon === undefined || !daemon.isReady || !daemon.process.alive) return undefined;
    const [near, far] = SessionEnd.pair(from.process, daemon.process, this.#networkFaults);
    let driver = daemon.destinations.get(migration);
    if (driver === undefined) {
      const source = from.host.name;
      driver = new DestinationDriver(daemon, { migration, source, initial: destinationMachine.initial });
      daemon.destinations.set(migration, driver);
    }
    driver.attach(far as never);
    this.#sessions.add(near as never);
    return near as SourceSession;
  }

  /** Whether no more faults may happen. */
  get #isCalm(): boolean {
    return this.#isOver || this.#clock.now >= this.options.calmAtMs;
  }

  #schedule(): void {
    const { every, network } = this.options;
    this.#often(every.idleBreakMs, () => {
      const open = [...this.#sessions].filter(({ isOpen }) => isOpen);
      if (open.length === 0) return;
      this.#log("network", () => "✗ a session breaks");
      this.#prng.pick(open).break();
    });
    this.#often(every.killMs, () => this.#kill(this.#prng.pick(this.#hosts), "at some time"));
    this.#often(every.powerMs, () => this.#losePower(this.#prng.pick(this.#hosts), "at some time"));
    this.#often(every.cancelMs, () => {
      for (const { daemon } of this.#hosts) {
        for (const driver of daemon?.sources.values() ?? [])
          driver.post({ type: "cancel", reason: "the operator changed his mind" });
      }
    });
    this.#often(every.fullMs, () => {
      const { name } = this.#prng.pick(this.#hosts);
      this.#log(name, () => "✗ the journal's disk is full");
      this.#fullUntilMs.set(name, this.#clock.now + this.#prng.between(10, 1000));
    });
    this.#often(every.virshMs, () => {
      const host = this.#prng.pick(this.#hosts);
      if (mayStart(host)) this.#bootDomain(host);
      else if (destroyGuest(host, this.#workload)) this.#log(host.name, () => "✗ virsh ends the guest");
    });
    if (network.stallPercent > 0) {
      this.#often(200, () => {
        if (this.#prng.chance(network.stallPercent * 5)) {
          this.#stalledUntilMs = this.#clock.now + this.#prng.between(10, 400);
        }
      });
    }
    this.#operate();
  }

  #often(meanMs: number | undefined, action: () => void): void {
    if (meanMs === undefined) return;
    this.#clock.after(this.#prng.between(1, 2 * meanMs), () => {
      if (this.#isCalm) return;
      action();
      this.#often(meanMs, action);
    });
  }

  /** Acts as the operator: starts a domain that is off, and begins the next migration when the last one is over. */
  #operate(): void {
    this.#clock.after(this.#prng.between(5, 150), () => {
      const host = this.#invariants.owner();
      const daemon = host?.daemon;
      if (host !== undefined && daemon?.isReady && daemon.process.alive && daemon.vbds !== undefined) {
        const isFree = daemon.isBusy("") === undefined;
        const isLeft = this.#migrations < this.options.hops;
        if (this.#isOff && isFree && isLeft && this.#prng.chance(50)) this.#migrate(host, daemon);
        // While a domain that is off migrates, a host refuses to start it.
        if (!this.#isOff || daemon.isBusy("") === undefined) this.#bootDomain(host);
        const isRunning = host.hypervisor.domain?.state === "running";
        if (isRunning && isFree && isLeft) {
          this.#shutDown(host);
          this.#migrate(host, daemon);
        }
      }
      if (!this.#hasEnded()) this.#operate();
    });
  }

  #shutDown({ name, hypervisor }: Host): void {
    const { offPercent } = this.options;
    if (offPercent === 0 || !this.#workload.isQuiet || !this.#prng.chance(offPercent)) return;
    this.#log(name, () => "the operator shuts the domain down");
    hypervisor.destroy();
    this.#workload.died();
    this.#isOff = true;
  }

  #bootDomain(host: Host): void {
    if (host.hypervisor.domain !== undefined) return;
    this.#isOff = false;
    this.#log(host.name, () => "the operator starts the domain");
    const pages = Array.from({ length: this.options.memory.pages }, () => this.#prng.between(1, 999));
    host.hypervisor.start({ pages, steps: 0 });
  }

  #migrate(host: Host, daemon: Daemon): void {
    const peer = this.#prng.pick(this.#hosts.filter((other) => other !== host)).name;
    const migration = `m${++this.#migrations}`;
    const { generation } = host.journal.state.domain!;
    this.#log("operator", () => `${migration}: ${host.name} to ${peer}, generation ${generation}`);
    const [state, effects] = sourceMachine.start(
      sourceContext(host, this.options, { migration, destination: peer, generation, isOff: this.#isOff }),
    );
    void this.#startSource(daemon, { migration, peer, generation, state }, effects);
  }

  /** Whether all migrations are over and forgotten, and the domain runs on its owner. */
  #hasEnded(): boolean {
    if (this.#migrations < this.options.hops) return false;
    const owner = this.#invariants.owner();
    if (owner?.hypervisor.domain?.state !== "running") return false;
    return this.#hosts.every(({ daemon, journal }) => {
      if (daemon === undefined || !daemon.isReady || !daemon.process.alive) return false;
      return (
        journal.state.entries.size === 0 && [...daemon.sources.values()].every((source) => source.hasEnded)
      );
    });
  }

  /** Reads every sector of every vbd, as the guest would, and checks its contents. */
  async #checkContent(limitMs: number): Promise<void> {
    const owner = this.#invariants.owner()!;
    for (const [vbd, sizeBytes] of this.options.sizes.entries()) {
      const bytes = new Uint8Array(sizeBytes);
      const extent = { vbd, sector: 0, count: sizeBytes / SECTOR_BYTES };
      const since = this.#model.begin();
      let isDone = false;
      const read = Promise.resolve(owner.daemon!.vbds!.store(vbd).read(0, bytes)).then(() => {
        isDone = true;
      });
      await this.#runUntil(() => isDone, limitMs);
      await read;
      const complaint = checkRead(this.#model, extent, bytes, since);
      if (complaint !== undefined) throw new Verdict("wrong", complaint);
    }
  }

  #checkLeftovers(): void {
    this.#invariants.checkLeftovers();
    if (this.#failure !== undefined) throw this.#failure;
  }

  #wrong(what: string): void {
    this.#log("✗✗", () => what);
    this.#failure ??= new Verdict("wrong", what);
  }

  #log(who: string, what: () => string): void {
    if (this.#isVerbose) this.transcript.push(`${String(this.#clock.now).padStart(6)} ms  ${who}: ${what()}`);
  }
}

/** Waits for one turn of the event loop. All code that waited for the last action runs in it. */
function settled(): Promise<void> {
  return new Promise((resolve) => setImmediate(resolve));
}
