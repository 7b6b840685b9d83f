/**
 * One simulated host. Its daemon drives the real state machine as `node/control/failover/` does, and keeps the guest within
 * its lease as `node/data/leases/` does. Its fuse goes on while the daemon is paused or dead, but may be late.
 */

import { TIMES } from "../../../protocol/failover/claim.ts";
import {
  electionDue,
  type GuardEvent,
  isActive,
  isGuarded,
  isOver,
  type Lease,
  leaseOf,
  mayChange,
  nextGuardOf,
  start,
  step,
} from "../../../protocol/failover/guard.ts";
import { isConfirmed, isHolder } from "../../../protocol/failover/owner.ts";
import type { Answer, Facts, GuardRecord, GuardState, Send } from "../../../protocol/failover/state.ts";
import type { World } from "./world.ts";

const TICK_MS = 500;
/** The most that a fuse and its kill may be late together. */
export const FUSE_LATE_MS_MAX = 8_500;
const NO_LEASE: Lease = { suspendAtMs: 0, endAtMs: 0 };

export class Host {
  readonly name: string;
  readonly index: number;
  readonly #world: World;
  readonly #rate: number;

  // These are on disk.
  record: GuardRecord | undefined;
  journal: Facts["journal"];
  invited: Facts["invited"];
  disk: { generation: number; branch: number } | undefined;
  movingTo: string | undefined;
  isStopped = false;
  isMarked = false;

  /** `held`: suspended until the next lease. `frozen`: suspended by a migration. */
  guest: "none" | "running" | "held" | "frozen" = "none";
  /** Undefined while the daemon is down. */
  state: GuardState | undefined;
  hasPower = true;
  /** The daemon wants to pause the failover. */
  wantsPause = false;
  pausedUntilMs = 0;
  diskFullUntilMs = 0;
  /** Until then the daemon's suspension of the guest does not work. */
  deafUntilMs = 0;
  fuseLateMs = 0;
  #bootedAtMs: number;
  #lease = NO_LEASE;
  #isLeaseWatched = false;
  /** Counts the daemon's processes. */
  #process = 0;
  #tickAtMs = Infinity;
  #isBooting = false;
  #copies: readonly string[] | undefined;

  constructor(world: World, { name, index, rate }: { name: string; index: number; rate: number }) {
    this.#world = world;
    this.name = name;
    this.index = index;
    this.#rate = rate;
    this.#bootedAtMs = -world.prng.between(0, 100_000);
  }

  get nowMs(): number {
    return Math.floor((this.#world.clock.now - this.#bootedAtMs) * this.#rate);
  }

  get isAwake(): boolean {
    return this.state !== undefined && this.#world.clock.now >= this.pausedUntilMs;
  }

  get isOwner(): boolean {
    return this.journal?.owner === this.name;
  }

  get isHolder(): boolean {
    return this.state !== undefined && isGuarded(this.state) && isHolder(this.state, this);
  }

  /** Whether the guest may run for this long yet. */
  mayRun(forMs = 0): boolean {
    return !this.isMarked || this.nowMs + forMs < this.#lease.suspendAtMs;
  }

  startDaemon(): void {
    if (this.state !== undefined || !this.hasPower) return;
    this.#world.say(this.name, "daemon starts");
    this.state = start(this.name, this.record, { nowMs: this.nowMs });
    this.act({ type: "tick" });
  }

  killDaemon(): void {
    this.state = undefined;
    this.#process++;
    this.#tickAtMs = Infinity;
    this.#isBooting = false;
    this.wantsPause = false;
    this.pausedUntilMs = 0;
    // A migration that has not handed the domain over is given up.
    if (this.isOwner) this.movingTo = undefined;
  }

  cutPower(): void {
    this.killDaemon();
    this.hasPower = false;
    this.guest = "none";
    this.#lease = NO_LEASE;
  }

  powerOn(): void {
    if (this.hasPower) return;
    this.hasPower = true;
    this.#bootedAtMs = this.#world.clock.now;
    this.startDaemon();
  }

  /** Lets the guest run. The caller has checked that it may. */
  run(how: string): void {
    this.#world.say(this.name, `guest ${how}`);
    this.#world.checkStart(this);
    this.guest = "running";
    this.#watchLease();
  }

  /** Does what `protect --failover` does, also to change the voters. */
  beginGuard(voters: readonly Host[]): void {
    const { state, journal } = this;
    if (state === undefined || !this.isOwner || !voters.every((voter) => this.#world.connects(this, voter)))
      return;
    const isFirst = !isGuarded(state) || isOver(state, this);
    if (
      isFirst ? this.isMarked || this.movingTo !== undefined : !mayChange(state, this) || !isConfirmed(state)
    )
      return;
    const name = nextGuardOf(state, journal!.generation);
    for (const voter of voters) voter.invited = name;
    this.#world.say(this.name, `begins a guard with ${voters.map((voter) => voter.name).join(", ")}`);
    this.#world.counts.guards++;
    if (isFirst) {
      this.isMarked = true;
      this.#take({ suspendAtMs: this.nowMs + TIMES.suspendMs, endAtMs: this.nowMs + TIMES.endMs });
    }
    this.act({ type: "begin", guard: { ...name, voters: voters.map((voter) => voter.name), patience: 1 } });
  }

  /** Does `work` in the present process of the daemon, as soon as that is awake. */
  later(delayMs: number, work: () => void): void {
    const process = this.#process;
    this.#world.clock.after(delayMs, () => this.#inProcess(process, work));
  }

  /** Takes one step of the machine. The daemon must be awake. */
  act(event: GuardEvent): Answer | undefined {
    const world = this.#world;
    const moment = { nowMs: this.nowMs, chance: world.prng.u32() / 2 ** 32, facts: this.#facts() };
    const { state, sends, answer } = step(this.state!, event, moment);
    world.counts.steps++;
    if (state.record !== this.state!.record) {
      if (world.clock.now < this.diskFullUntilMs) return void this.#tickIn(TICK_MS);
      this.record = state.record;
      if (world.transcript) world.say(this.name, `stores ${JSON.stringify(state.record)}`);
    }
    this.state = state;
    for (const send of sends) this.#send(send);
    this.#tend();
    return answer;
  }

  #inProcess(process: number, work: () => void): void {
    if (process !== this.#process || this.state === undefined) return;
    const { clock, prng } = this.#world;
    if (clock.now >= this.pausedUntilMs) work();
    else
      clock.after(this.pausedUntilMs - clock.now + prng.between(0, 20), () => this.#inProcess(process, work));
  }

  #facts(): Facts {
    const { journal, isStopped, movingTo, invited, disk } = this;
    this.#copies ??= this.#world.withDisks.filter((host) => host !== this).map(({ name }) => name);
    return {
      journal,
      isStopped,
      movingTo,
      invited,
      isFit: true,
      wantsPause: this.wantsPause,
      copy: disk?.generation,
      copies: this.#copies,
    };
  }

  #send({ to, request }: Send): void {
    const world = this.#world;
    const [peer, process] = [world.host(to), this.#process];
    world.post(this, peer, () =>
      peer.#inProcess(peer.#process, () => {
        const answer = peer.act({ type: "asked", from: this.name, request });
        if (answer === undefined) return;
        if (world.transcript)
          world.say(to, `${answer.isYes ? "grants" : "refuses"} the ${request.type} of ${this.name}`);
        if (answer.isYes && request.type === "stand" && peer !== this) world.onVote(peer, this);
        world.post(peer, this, () =>
          this.#inProcess(process, () => this.act({ type: "answered", from: to, request, answer })),
        );
      }),
    );
  }

  /** Passes the lease to the fuse, lets the guest run if it should, and plans the next tick. */
  #tend(): void {
    const state = this.state!;
    if (!isGuarded(state)) return;
    const holds = isHolder(state, this);
    const lease = holds || state.record.claim.heir === this.name ? leaseOf(state) : undefined;
    if (lease !== undefined) {
      this.isMarked = true;
      this.#take(lease);
    } else if (this.isMarked && isOver(state, this)) {
      this.#world.say(this.name, "needs no lease any more");
      this.isMarked = false;
    }
    if (this.guest === "held" && this.isOwner && this.mayRun()) this.run("goes on");
    const isDown = this.guest === "none" && this.isOwner && !this.isStopped && (holds || isOver(state, this));
    if (!this.#isBooting && (isDown || (holds && electionDue(state, this))) && this.mayRun()) {
      this.#isBooting = true;
      // Now and then a boot waits for longer than a lease lasts.
      const { prng } = this.#world;
      this.later(prng.between(1, prng.chance(15) ? 45_000 : 2_000), () => this.#boot());
    }
    if (!isActive(state)) return;
    // Leave out ticks in which the machine would do nothing.
    const nowMs = this.nowMs;
    const silentAtMs = state.boundUntilMs - TIMES.promiseMs + TIMES.suspendMs;
    const isCalm = state.refusedFor === 0 && !state.record.isBlank && state.askedAtMs !== undefined;
    const ownersMs = isCalm ? TIMES.renewMs - (nowMs % TIMES.renewMs) : 0;
    this.#tickIn(holds ? ownersMs : Math.max(silentAtMs, state.quietUntilMs) - nowMs);
  }

  #tickIn(ms: number): void {
    const { clock, prng } = this.#world;
    const delayMs = Math.ceil((ms > 0 ? ms : TICK_MS / 2) / this.#rate);
    if (clock.now + delayMs + TICK_MS >= this.#tickAtMs) return;
    const atMs = clock.now + delayMs + prng.between(0, TICK_MS);
    this.#tickAtMs = atMs;
    this.later(atMs - clock.now, () => {
      if (this.#tickAtMs !== atMs) return;
      this.#tickAtMs = Infinity;
      this.act({ type: "tick" });
    });
  }

  #boot(): void {
    this.#isBooting = false;
    const { state } = this;
    if (!isGuarded(state!) || !this.mayRun() || this.disk === undefined) return;
    const election = this.isMarked ? electionDue(state, this) : undefined;
    if (election !== undefined) {
      this.journal = { owner: this.name, generation: election.generation };
      this.movingTo = undefined;
      this.isStopped = false;
      this.run(`is restarted in term ${election.term}`);
      this.disk = { generation: election.generation, branch: ++this.#world.branch };
      this.#world.counts.elections++;
    } else if (this.guest === "none" && this.isOwner && !this.isStopped) this.run("boots");
    this.act({ type: "tick" });
  }

  #take(lease: Lease): void {
    this.#lease = lease;
    this.#watchLease();
  }

  /** The daemon suspends the guest if it can. The fuse ends it otherwise. */
  #watchLease(): void {
    if (this.#isLeaseWatched || !this.isMarked || this.guest !== "running") return;
    const world = this.#world;
    const { suspendAtMs, endAtMs } = this.#lease;
    const untilMs = (atMs: number): number => (atMs - this.nowMs) / this.#rate;
    const [suspendsInMs, endsInMs] = [untilMs(suspendAtMs), untilMs(endAtMs) + this.fuseLateMs];
    if (suspendsInMs <= 0 && this.isAwake && world.clock.now >= this.deafUntilMs) {
      world.say(this.name, "guest is suspended");
      world.counts.suspensions++;
      this.guest = "held";
    } else if (endsInMs <= 0) {
      world.say(this.name, "guest is ended by the fuse");
      world.counts.fuses++;
      this.guest = "none";
    } else {
      this.#isLeaseWatched = true;
      world.clock.after(Math.ceil(suspendsInMs > 0 ? suspendsInMs : Math.min(endsInMs, 2_000)), () => {
        this.#isLeaseWatched = false;
        this.#watchLease();
      });
    }
  }
}
