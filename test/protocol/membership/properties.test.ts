/**
 * Gives the state machine of membership random events: true and forged news, from any host and in any order, with
 * timers at any moment. After every event, the test checks that the machine believes only what is signed, that its
 * table is consistent, and that nothing grows beyond its limit. The status of a member must never go back to an
 * earlier one, nor its incarnation (a number that a member raises to refute false news about itself). At the end, the
 * order of the news must have made no difference to what is believed.
 */

import { describe, expect, it } from "vitest";
import { digestOf, isGone, type Member } from "../../../protocol/membership/member-table.ts";
import type { MembershipTimer } from "../../../protocol/membership/membership.ts";
import type { HostId, MembershipMessage, Update } from "../../../protocol/membership/messages.ts";
import { encodeAccusation, recordBytes } from "../../../protocol/membership/wire.ts";
import { Prng } from "../../simulation/prng.ts";
import { alive, dead, left, Machine, SELF, signatureOf, suspect } from "./machine.ts";

const HOSTS = ["a", "b", "c", "d", "e", "f"];
const RANK = { alive: 0, suspect: 1, dead: 2, left: 3 } as const;
const MEMBERS_MAX = 5;
const TOMBSTONES_MAX = 3;

const SEED = Number(process.env.SEED ?? 1);
const SEEDS = process.env.SEED === undefined ? 40 : 1;

function anyUpdate(prng: Prng): Update {
  const host = prng.pick([...HOSTS, SELF]);
  const incarnation = prng.between(1, 4);
  const others = HOSTS.filter((other) => other !== host);
  const update = prng.pick([
    alive(host, incarnation),
    alive(host, incarnation, { domainCount: prng.between(0, 1) }),
    suspect(host, incarnation, prng.pick(others)),
    suspect(host, incarnation, ...others.slice(0, 3)),
    dead(host, incarnation, prng.pick(others)),
    left(host, incarnation),
  ]);
  if (!prng.chance(10)) return update;
  const signature = new Uint8Array(64).fill(prng.between(0, 255));
  return { ...update, record: { ...update.record, signature } };
}

function anyMessage(prng: Prng): MembershipMessage {
  const updates = Array.from({ length: prng.between(0, 3) }, () => anyUpdate(prng));
  const sequence = prng.between(0, 20);
  return prng.pick<MembershipMessage>([
    { type: "ping", sequence, updates },
    { type: "ack", sequence, updates },
    { type: "ping-request", sequence, target: prng.pick([...HOSTS, SELF, "x"]), updates },
    { type: "nack", sequence },
    { type: "gossip", updates },
    { type: "compare", digest: [prng.u32(), prng.u32()] },
    { type: "state", updates, wantsAnswer: prng.chance(50) },
  ]);
}

function anyTimer(prng: Prng): MembershipTimer {
  return prng.pick<MembershipTimer>([
    "probe",
    "probe-timeout",
    "gossip",
    "exchange",
    "reconnect",
    "join",
    "refute",
    "announce",
    `relay:${prng.between(0, 20)}`,
    `suspicion:${prng.pick(HOSTS)}`,
  ]);
}

function anyEvent(machine: Machine, prng: Prng): void {
  const draw = prng.between(0, 99);
  if (draw < 60) machine.receive(prng.pick([...HOSTS, SELF]), anyMessage(prng));
  else if (draw < 80) machine.fire(anyTimer(prng));
  else if (draw < 90) machine.pass(prng.between(0, 5000));
  else if (draw < 94) machine.do({ type: "unreachable", host: prng.pick(HOSTS) });
  else if (draw < 96) machine.do({ type: "connected", host: prng.pick(HOSTS) });
  else if (draw < 98) machine.do({ type: "join", seeds: [prng.pick(HOSTS)] });
  else {
    const description = { name: "n", addresses: [], freeBytes: draw, domainCount: 1 };
    machine.do({ type: "announce", description });
  }
}

/** Checks a condition. Much faster than `expect`, which would be called a million times here. */
function holds(condition: boolean, what: string): void {
  if (!condition) throw new Error(what);
}

function checkSigned({ record, accusations }: Update): void {
  holds(isBy(record.host, recordBytes(record), record.signature), `forged record of ${record.host}`);
  for (const by of accusations) {
    holds(isBy(by.from, encodeAccusation(record, by), by.signature), `forged accusation by ${by.from}`);
  }
}

function isBy(host: HostId, bytes: Uint8Array, signature: Uint8Array): boolean {
  return Buffer.compare(signatureOf(host, bytes), signature) === 0;
}

type Seen = Map<HostId, { update: Update; rank: number }>;

function checkMember(machine: Machine, member: Member, seen: Seen): void {
  const { host, update, place, suspicion } = member;
  const { table } = machine.state;
  const rank = RANK[update.status];
  const before = seen.get(host);
  if (before?.update !== update) checkSigned(update);
  if (before !== undefined) {
    const { incarnation } = before.update.record;
    holds(update.record.incarnation >= incarnation, `${host}: an older incarnation`);
    holds(
      update.record.incarnation > incarnation || rank >= before.rank,
      `${host}: back to ${update.status}`,
    );
  }
  seen.set(host, { update, rank });
  holds(place >= 0 === !isGone(update.status), `${host}: ${update.status} at place ${place}`);
  holds(place < 0 || table.active[place] === member, `${host}: not at its place`);
  holds(table.gone.has(host) === isGone(update.status), `${host}: gone or not`);
  holds((suspicion !== undefined) === (update.status === "suspect"), `${host}: a suspicion or none`);
  holds(
    suspicion === undefined || machine.dueInMs(`suspicion:${host}`) !== undefined,
    `${host}: suspect for ever`,
  );
}

function checkSane(machine: Machine, seen: Seen): void {
  const { table, queue, relays, looks, awareness, own } = machine.state;
  let digest = [0, 0];
  for (const member of table.members()) {
    checkMember(machine, member, seen);
    if (member.place >= 0) digest = digestOf(member.update).map((half, i) => (half ^ digest[i]!) >>> 0);
  }
  holds(table.digest[0] === digest[0] && table.digest[1] === digest[1], "the digest is of something else");
  holds(table.size === table.active.length + table.gone.size, "somebody is neither active nor gone");
  holds(table.size <= MEMBERS_MAX && queue.size <= MEMBERS_MAX + 1, "more members than allowed");
  holds(table.tombstones.size <= TOMBSTONES_MAX, "more tombstones than allowed");
  holds(relays.size <= machine.config.relaysMax && looks.length <= 16, "more to do than allowed");
  holds(awareness >= 0 && awareness <= 7, `awareness ${awareness}`);
  holds(own?.status === "alive", "this host gave itself up");
  checkSigned(own!);
}

describe("membership under random events", () => {
  it("a host accepts only signed records, never returns to older ones, and stays within its limits", () => {
    for (let seed = SEED; seed < SEED + SEEDS; seed++) {
      const prng = new Prng(seed);
      const machine = new Machine({
        seed,
        config: { membersMax: MEMBERS_MAX, tombstonesMax: TOMBSTONES_MAX },
      });
      const seen: Seen = new Map();
      let own = machine.ownIncarnation;
      try {
        for (let i = 0; i < 300; i++) {
          anyEvent(machine, prng);
          checkSane(machine, seen);
          // If the machine has forgotten a member, forget its incarnation here, too, because the member may come back
          // with an older one. Tombstones (notes about forgotten members) prevent this, but their number is limited.
          for (const host of seen.keys()) if (machine.state.table.get(host) === undefined) seen.delete(host);
          holds(machine.ownIncarnation >= own, "an older incarnation of its own");
          own = machine.ownIncarnation;
        }
        expect(seen.size).toBeGreaterThan(0);
      } catch (cause) {
        throw new Error(`seed ${seed} (run it alone with SEED=${seed})`, { cause });
      }
    }
  });

  it("the membership machine repeats its effects for the same seed", () => {
    const lives = [1, 2].map(() => {
      const prng = new Prng(SEED);
      const machine = new Machine({ seed: SEED });
      return Array.from({ length: 200 }, () => {
        anyEvent(machine, prng);
        return machine.effects;
      });
    });
    expect(lives[0]).toEqual(lives[1]);
  });

  it("a host keeps the same record of each member in whatever order records arrive", () => {
    for (let seed = SEED; seed < SEED + SEEDS; seed++) {
      const prng = new Prng(seed);
      const updates = Array.from({ length: 40 }, () => anyUpdate(prng)).filter(
        ({ record }) => record.host !== SELF,
      );
      const orders = [updates, [...updates].reverse(), [...updates].sort(() => prng.between(-1, 1))];
      const kept = orders.map((order) => {
        const machine = new Machine();
        for (const update of order) machine.hear("a", update);
        const records = [...machine.state.table.members()].map(({ update }) => update.record);
        return records.sort((a, b) => (a.host < b.host ? -1 : 1));
      });
      expect(kept[1], `seed ${seed}`).toEqual(kept[0]);
      expect(kept[2], `seed ${seed}`).toEqual(kept[0]);
    }
  });

  it("news about members other than suspicions leads to the same statuses in whatever order it arrives", () => {
    for (let seed = SEED; seed < SEED + SEEDS; seed++) {
      const prng = new Prng(seed);
      const updates = Array.from({ length: 30 }, () => anyUpdate(prng)).filter(
        ({ record, status }) => record.host !== SELF && status !== "suspect" && record.incarnation > 0,
      );
      // First introduce all hosts as alive, because gossip and state exchanges treat an unknown dead host in
      // different ways.
      const met = HOSTS.map((host) => alive(host, 0));
      const statuses = [updates, [...updates].reverse()].map((order) => {
        const machine = new Machine();
        machine.hear("a", ...met, ...order);
        return HOSTS.map((host) => machine.statusOf(host));
      });
      expect(statuses[1], `seed ${seed}`).toEqual(statuses[0]);
    }
  });
});
