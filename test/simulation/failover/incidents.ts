/** What happens to a simulated world: faults, commands of its operator, and the work of the daemons beside the guard. */

import { TIMES } from "../../../protocol/failover/claim.ts";
import { isGuarded, repaired } from "../../../protocol/failover/guard.ts";
import { isConfirmed } from "../../../protocol/failover/owner.ts";
import { FUSE_LATE_MS_MAX, type Host } from "./host.ts";
import type { World } from "./world.ts";

/** Most lengths are near the times of a lease, where the order of events changes. */
const LENGTHS_MS = [1_000, 4_000, 10_000, 14_000, 20_000, 25_000, 28_000, 32_000, 40_000, 60_000];

export class Incidents {
  readonly #world: World;
  #losses = 0;

  constructor(world: World) {
    this.#world = world;
    this.#spreadNews();
  }

  /** After a lost journal the domain may have to wait for a person. */
  get hasLostJournal(): boolean {
    return this.#losses > 0;
  }

  /** Lets one incident happen now. */
  draw(): void {
    const world = this.#world;
    const { prng, clock } = world;
    const host = (prng.chance(50) ? world.running : undefined) ?? prng.pick(world.hosts);
    const other = prng.pick(world.hosts.filter((each) => each !== host));
    const ms = prng.pick(LENGTHS_MS) + prng.between(0, 3_000);
    const kinds: Record<string, () => void> = {
      "is cut off": () => this.cutOff(host, ms),
      "is cut off, and cannot suspend its guest": () => {
        this.cutOff(host, ms);
        host.deafUntilMs = clock.now + ms;
      },
      [`does not reach ${other.name}`]: () => world.cut(host, other, ms),
      "hears nothing": () => world.hosts.map((each) => world.cut(each, host, ms)),
      "is paused": () => {
        host.pausedUntilMs = Math.max(host.pausedUntilMs, clock.now + ms);
      },
      "loses its daemon": () => {
        host.killDaemon();
        clock.after(prng.chance(60) ? 500 : ms, () => host.startDaemon());
      },
      "loses power": () => {
        host.cutPower();
        clock.after(ms, () => host.powerOn());
      },
      "has a full disk": () => {
        host.diskFullUntilMs = clock.now + ms;
      },
      "sees all messages come late": () => this.#spoilWeather(ms),
      [`sees ${other.name} lose its journal`]: () => this.#loseJournal(other),
      "sees the domain migrate": () => this.#migrate(),
      "sees the voters shut down": () => this.#shutDownVoters(ms),
      "sees the guard change": () => this.#changeGuard(),
    };
    const [kind, happen] = prng.pick(Object.entries(kinds));
    world.say(host.name, `! ${kind}, ${ms} ms`);
    happen();
  }

  cutOff(host: Host, ms: number): void {
    for (const other of this.#world.hosts) {
      if (other === host) continue;
      this.#world.cut(host, other, ms);
      this.#world.cut(other, host, ms);
    }
  }

  /** Lets faults hit in the middle of some elections, which chance alone hardly does: the old owner comes back just then. */
  ambushElections(): void {
    const world = this.#world;
    const { prng, clock } = world;
    let left = prng.chance(40) ? 2 : 0;
    world.onVote = (voter, candidate) => {
      if (left-- <= 0) return;
      world.say(candidate.name, `! is paused after the vote of ${voter.name}, and all others are back`);
      world.heal();
      for (const host of world.hosts) host.pausedUntilMs = 0;
      candidate.pausedUntilMs = clock.now + prng.between(2_000, 14_000);
      if (prng.chance(50)) return;
      voter.killDaemon();
      clock.after(100, () => voter.startDaemon());
    };
  }

  drawFuses(): void {
    const { hosts, prng } = this.#world;
    for (const host of hosts) host.fuseLateMs = prng.pick([0, 100, FUSE_LATE_MS_MAX, FUSE_LATE_MS_MAX]);
  }

  #spoilWeather(ms: number): void {
    const world = this.#world;
    const before = { lossPercent: 0, lateMsMax: 30 };
    world.weather = {
      lossPercent: world.prng.pick([0, 20, 50]),
      lateMsMax: world.prng.pick([2_000, 8_000, 20_000]),
    };
    world.clock.after(ms, () => {
      world.weather = before;
    });
  }

  /** The journal is empty afterwards, or has an old record, which `repair` marks. One host of a world at most. */
  #loseJournal(host: Host): void {
    const { prng, clock } = this.#world;
    if (this.#losses++ > 0) return;
    const old = prng.chance(50) ? host.record : undefined;
    clock.after(old === undefined ? 0 : prng.between(0, 30_000), () => {
      this.#world.say(host.name, "! its journal is lost now");
      const hadPower = host.hasPower;
      host.cutPower();
      Object.assign(host, { journal: undefined, invited: undefined, disk: undefined, movingTo: undefined });
      host.record = old && repaired(old, host.name);
      if (hadPower) host.powerOn();
    });
  }

  /** The owner pauses the failover. The other hosts may be gone before they have agreed, and are back at different times. */
  #shutDownVoters(ms: number): void {
    const { hosts, prng, clock, running: owner } = this.#world;
    if (owner === undefined || !owner.isAwake) return;
    owner.wantsPause = true;
    owner.act({ type: "tick" });
    for (const host of hosts.filter((each) => each !== owner)) {
      clock.after(prng.pick([0, 20, 200]), () => host.cutPower());
      clock.after(prng.between(300, ms), () => host.powerOn());
    }
    owner.later(prng.between(300, ms), () => {
      owner.wantsPause = false;
      if (prng.chance(50)) this.cutOff(owner, prng.pick(LENGTHS_MS));
    });
  }

  #changeGuard(): void {
    const { hosts, prng, running: owner } = this.#world;
    if (owner === undefined || !owner.isAwake) return;
    const voters = [...hosts];
    const count = hosts.length >= 5 && prng.chance(50) ? 5 : 3;
    while (voters.length > count) voters.splice(prng.between(0, voters.length - 1), 1);
    if (prng.chance(70) || !owner.isMarked) owner.beginGuard(voters);
    else {
      owner.act({ type: "end" });
      owner.later(prng.between(100, 40_000), () => owner.beginGuard(voters));
    }
  }

  #migrate(): void {
    const world = this.#world;
    const source = world.running;
    if (!source?.isAwake || !source.isHolder || source.movingTo !== undefined) return;
    const target = world.prng.pick(world.withDisks.filter((host) => host !== source));
    const generation = source.journal!.generation;
    // A host takes a migration only when it has given up an earlier stay of the domain, and an earlier migration.
    if (target.isOwner || target.guest !== "none" || !world.connects(source, target)) return;
    target.disk &&= { ...target.disk };
    source.movingTo = target.name;
    source.act({ type: "tick" });
    const giveUp = (): void => {
      if (source.isOwner) source.movingTo = undefined;
      source.act({ type: "tick" });
    };
    const look = (triesLeft: number): void => {
      const { state } = target;
      const isHeir = state !== undefined && isGuarded(state) && state.record.claim.heir === target.name;
      const hasLease = isHeir && isConfirmed(state) && target.isMarked && target.mayRun(TIMES.suspendMs / 2);
      if (hasLease && world.connects(source, target))
        source.later(
          world.prng.pick([10, 10, 3_000]),
          () => this.#handOver(source, target, generation) || giveUp(),
        );
      else if (triesLeft > 0) source.later(1_000, () => look(triesLeft - 1));
      else giveUp();
    };
    source.later(200, () => look(12));
  }

  /** The destination has the frozen guest. The source's journal gives it the domain, and the message may come much later. */
  #handOver(source: Host, target: Host, generation: number): boolean {
    const world = this.#world;
    const isStill = source.guest === "running" && source.journal?.generation === generation;
    const isFree = !target.isOwner && (target.journal?.generation ?? 0) <= generation;
    if (!isStill || !isFree || source.movingTo !== target.name || !world.connects(source, target))
      return false;
    world.say(source.name, `hands the domain over to ${target.name}`);
    world.counts.handovers++;
    const [disk, journal] = [{ ...source.disk! }, { owner: target.name, generation: generation + 1 }];
    Object.assign(target, { disk, guest: "frozen" });
    Object.assign(source, { journal, guest: "frozen" });
    source.act({ type: "tick" });
    if (world.prng.chance(50)) this.cutOff(world.prng.pick([source, target]), world.prng.pick(LENGTHS_MS));
    // The message is on its way even if the source takes the domain back meanwhile.
    let isSent = world.prng.chance(30);
    const deliver = (): void => {
      isSent ||= source.journal === journal && world.connects(source, target);
      if (target.disk !== disk || (!isSent && source.journal !== journal)) return;
      if (!isSent || !target.isAwake) {
        world.clock.after(2_000, deliver);
        return;
      }
      world.say(target.name, "gets the handover");
      Object.assign(target, { journal, disk: { ...disk, generation: generation + 1 }, isStopped: false });
      if (target.guest === "frozen") target.guest = "held";
      target.act({ type: "tick" });
    };
    world.clock.after(world.prng.pick([5, 5, 5_000, 30_000]), deliver);
    return true;
  }

  /** Now and then the owner reaches a host with disks. That host gives up what it had, and gets a point. */
  #spreadNews(): void {
    const world = this.#world;
    const owner = world.running;
    for (const host of world.withDisks) {
      if (owner === undefined || host === owner || owner.movingTo === host.name) continue;
      const { generation } = owner.journal!;
      const known = host.journal?.generation ?? 0;
      const isNews =
        known < generation || host.disk?.generation !== generation || host.movingTo !== undefined;
      if (!isNews || known > generation || !world.connects(owner, host) || world.prng.chance(50)) continue;
      world.say(host.name, `gets a point of ${owner.name}`);
      Object.assign(host, {
        journal: owner.journal,
        disk: { ...owner.disk },
        guest: "none",
        movingTo: undefined,
      });
      host.act({ type: "tick" });
    }
    world.clock.after(world.prng.between(2_000, 12_000), () => this.#spreadNews());
  }
}
