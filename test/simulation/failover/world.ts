/**
 * A few hosts with one guarded domain, in virtual time. The hosts run the real machine of `protocol/failover/`, each by a clock
 * of its own. The world carries their messages, and checks each start of a guest.
 */

import { TIMES } from "../../../protocol/failover/claim.ts";
import { Clock } from "../clock.ts";
import { Prng } from "../prng.ts";
import { Host } from "./host.ts";

const NAMES = ["alpha", "beta", "gamma", "delta", "epsilon", "zeta"];

/** `copies`: so many hosts, from the first on, may have the domain's disks. `drift`: how far a clock's rate may be from 1. */
export type Shape = { hosts: number; voters: number; copies: number; drift: number };

export class Violation extends Error {}

export class World {
  readonly clock = new Clock();
  readonly prng: Prng;
  readonly hosts: readonly Host[];
  readonly withDisks: readonly Host[];
  readonly transcript: string[] | undefined;
  readonly counts = { steps: 0, elections: 0, handovers: 0, suspensions: 0, fuses: 0, guards: 0 };
  /** How messages fare now. */
  weather = { lossPercent: 0, lateMsMax: 30 };
  /** Called when a voter has voted for another host. */
  onVote = (_voter: Host, _candidate: Host): void => {};
  /** Each takeover begins a new branch of the domain's history. Only the newest one may run. */
  branch = 0;
  /** For each direction between two hosts: until when it is cut. */
  readonly #cutUntilMs: number[];

  constructor(seed: number, shape?: Shape, { isVerbose = false } = {}) {
    this.prng = new Prng(seed);
    this.transcript = isVerbose ? [] : undefined;
    const { hosts, voters, copies, drift } = shape ?? this.#drawShape();
    // Most clocks are at a limit, because that is where a margin runs out.
    const rate = (): number => 1 + drift * this.prng.pick([-1, -1, 0, 1, 1]);
    this.hosts = NAMES.slice(0, hosts).map((name, index) => new Host(this, { name, index, rate: rate() }));
    this.withDisks = this.hosts.slice(0, copies);
    this.#cutUntilMs = Array.from({ length: hosts * hosts }, () => 0);
    for (const host of this.hosts) host.startDaemon();
    for (const host of this.withDisks) host.disk = { generation: 1, branch: 0 };
    const [owner] = this.hosts as [Host];
    owner.journal = { owner: owner.name, generation: 1 };
    owner.run("starts");
    owner.beginGuard(this.hosts.slice(-voters));
  }

  get running(): Host | undefined {
    return this.hosts.find(({ guest }) => guest === "running");
  }

  host(name: string): Host {
    return this.hosts[NAMES.indexOf(name)]!;
  }

  /** Runs for this long, or until `isDone`. Returns whether it is done. Throws Violation. */
  run(ms: number, isDone?: () => boolean): boolean {
    let isOver = false;
    this.clock.after(ms, () => {
      isOver = true;
    });
    while (!isOver) {
      if (isDone?.()) return true;
      this.clock.next()!();
    }
    return false;
  }

  cut(from: Host, to: Host, ms: number): void {
    const index = from.index * this.hosts.length + to.index;
    this.#cutUntilMs[index] = Math.max(this.#cutUntilMs[index]!, this.clock.now + ms);
  }

  heal(): void {
    this.#cutUntilMs.fill(0);
    this.weather = { lossPercent: 0, lateMsMax: 30 };
  }

  /** Whether the daemons of two hosts can talk now. */
  connects(one: Host, other: Host): boolean {
    return one.isAwake && other.isAwake && !this.#isCut(one, other) && !this.#isCut(other, one);
  }

  /** Sends a message. It may be lost, late or doubled, and overtake others. */
  post(from: Host, to: Host, arrives: () => void): void {
    const { prng, clock, weather } = this;
    if (from === to) {
      clock.after(prng.between(0, 2), arrives);
      return;
    }
    if (this.#isCut(from, to) || (weather.lossPercent > 0 && prng.chance(weather.lossPercent))) return;
    clock.after(prng.between(1, weather.lateMsMax), arrives);
    if (weather.lateMsMax > 100 && prng.chance(5)) clock.after(prng.between(1, 4 * TIMES.promiseMs), arrives);
  }

  /** Call this just before a guest runs on `host`. */
  checkStart(host: Host): void {
    const other = this.running;
    if (other !== undefined && other !== host)
      throw new Violation(`the domain runs twice: on ${other.name} and on ${host.name}`);
    if (host.disk?.branch !== this.branch)
      throw new Violation(`${host.name} runs the domain from a state that another host has gone on from`);
  }

  say(who: string, what: string): void {
    this.transcript?.push(`${(this.clock.now / 1000).toFixed(3).padStart(8)} s  ${who.padEnd(7)} ${what}`);
  }

  #isCut(from: Host, to: Host): boolean {
    return this.clock.now < this.#cutUntilMs[from.index * this.hosts.length + to.index]!;
  }

  #drawShape(): Shape {
    const { prng } = this;
    const voters = prng.chance(15) ? 5 : 3;
    const hosts = voters + (prng.chance(25) ? 1 : 0);
    return { hosts, voters, copies: prng.between(2, 3), drift: 0.01 };
  }
}
