/** Tests the guard's rules about time and availability, with the real durations. `test/model/failover/` tests its safety. */

import { describe, expect, it } from "vitest";
import { type Claim, type Guard, TIMES } from "../../../protocol/failover/claim.ts";
import {
  electionDue,
  type GuardEvent,
  isActive,
  isGuarded,
  leaseOf,
  start,
  step,
} from "../../../protocol/failover/guard.ts";
import type { Answer, Facts, Guarded, GuardState, Request } from "../../../protocol/failover/state.ts";

const HOSTS = ["alpha", "beta", "gamma"] as const;
type Name = (typeof HOSTS)[number];
const GUARD: Guard = { born: 1, number: 1, voters: HOSTS, patience: 1 };

/** Three hosts whose messages arrive at once or never. alpha has the domain, and beta a copy. */
class Hosts {
  nowMs = 0;
  writes = 0;
  readonly cutOff = new Set<string>();
  readonly states = new Map<string, GuardState>(
    HOSTS.map((host) => [host, start(host, undefined, { nowMs: 0 })]),
  );
  readonly facts: Record<string, Partial<Facts>> = {
    alpha: { copies: ["beta"] },
    beta: { copy: 1 },
    gamma: {},
  };

  constructor({
    patience = 1,
    facts = {},
  }: { patience?: number; facts?: Record<string, Partial<Facts>> } = {}) {
    Object.assign(this.facts, facts);
    this.take("alpha", { type: "begin", guard: { ...GUARD, patience } });
  }

  factsOf(host: string): Facts {
    const usual = {
      isStopped: false,
      copies: [],
      movingTo: undefined,
      isFit: true,
      wantsPause: false,
      copy: undefined,
      invited: GUARD,
    };
    return { ...usual, journal: { owner: "alpha", generation: 1 }, ...this.facts[host] };
  }

  take(host: string, event: GuardEvent): Answer | undefined {
    const before = this.states.get(host)!;
    const { state, sends, answer } = step(before, event, {
      nowMs: this.nowMs,
      chance: 0.5,
      facts: this.factsOf(host),
    });
    this.states.set(host, state);
    if (state.record !== before.record) this.writes++;
    for (const { to, request } of sends) {
      if (to !== host && (this.cutOff.has(to) || this.cutOff.has(host))) continue;
      this.take(host, {
        type: "answered",
        from: to,
        request,
        answer: this.take(to, { type: "asked", from: host, request })!,
      });
    }
    return answer;
  }

  /** Returns how long it has taken until the condition held; undefined if it never did. */
  pass(ms: number, until = (): boolean => false): number | undefined {
    for (let passed = 0; passed < ms; passed += 500) {
      if (until()) return passed;
      this.nowMs += 500;
      for (const host of HOSTS) this.take(host, { type: "tick" });
    }
    return undefined;
  }

  of(host: Name): Guarded {
    const state = this.states.get(host)!;
    if (!isGuarded(state)) throw new Error(`${host} has no record`);
    return state;
  }

  hasLease = (host: Name): boolean => (leaseOf(this.of(host))?.suspendAtMs ?? 0) > this.nowMs;
  isElected = (host: Name): boolean => electionDue(this.of(host), this.factsOf(host)) !== undefined;
}

describe("while all is well", () => {
  it("the owner keeps its lease, and no host writes anything", () => {
    const hosts = new Hosts();
    hosts.writes = 0;
    expect(hosts.pass(600_000, () => !hosts.hasLease("alpha"))).toBeUndefined();
    expect(hosts.writes).toBe(0);
  });

  it("a copy's host that is cut off alone takes no term from the owner", () => {
    const hosts = new Hosts();
    hosts.cutOff.add("beta");
    expect(hosts.pass(120_000, () => !hosts.hasLease("alpha"))).toBeUndefined();
    expect(HOSTS.map((host) => hosts.of(host).record.promised)).toEqual([1, 1, 1]);
  });

  it("only the owner and its heir get a lease", () => {
    const hosts = new Hosts();
    const request: Request = { type: "ask", claim: hosts.of("alpha").record.claim, sentAtMs: 0 };
    expect(hosts.take("gamma", { type: "asked", from: "beta", request })?.isYes).toBe(false);
  });

  it("the owner gets a vote at once to go on, and none for a new generation, because its heir may run", () => {
    const hosts = new Hosts({ facts: { alpha: { movingTo: "beta" } } });
    const { claim } = hosts.of("alpha").record;
    const votes = [4, 1].map((generation) => {
      const request: Request = { type: "stand", claim, term: 2, generation, sentAtMs: 0 };
      return hosts.take("gamma", { type: "asked", from: "alpha", request })?.isYes;
    });
    expect(votes).toEqual([false, true]);
  });

  it("after the guard's end no host has anything to do", () => {
    const hosts = new Hosts();
    hosts.cutOff.add("beta");
    hosts.take("alpha", { type: "end" });
    hosts.cutOff.clear();
    hosts.pass(30_000);
    expect(HOSTS.filter((host) => isActive(hosts.of(host)))).toEqual([]);
  });
});

describe("when the owner is lost", () => {
  it.each([1, 3])(
    "the host with the copy is elected after 25 to 27 s, times a patience of %i",
    (patience) => {
      const hosts = new Hosts({ patience });
      hosts.cutOff.add("alpha");
      const ms = hosts.pass(200_000, () => hosts.isElected("beta"))! / patience;
      expect(ms).toBeGreaterThanOrEqual(25_000);
      expect(ms).toBeLessThanOrEqual(27_000);
      expect(hosts.of("beta").record.election).toMatchObject({ term: 2, generation: 3, from: "alpha" });
    },
  );

  it("that takes no longer if the host has checked its copy only after its first poll, as a daemon does", () => {
    const hosts = new Hosts({ facts: { beta: {} } });
    hosts.cutOff.add("alpha");
    const firstPollMs = hosts.pass(20_000, () => hosts.of("beta").round !== undefined)!;
    hosts.facts.beta = { copy: 1 };
    expect(firstPollMs + hosts.pass(60_000, () => hosts.isElected("beta"))!).toBeLessThanOrEqual(27_000);
  });

  it("the first host of the claim's copies wins", () => {
    const hosts = new Hosts({ facts: { alpha: { copies: ["gamma", "beta"] }, gamma: { copy: 1 } } });
    hosts.cutOff.add("alpha");
    hosts.pass(60_000);
    expect(hosts.of("beta").record.claim.owner).toBe("gamma");
  });

  it.each<[string, Record<string, Partial<Facts>>]>([
    ["the VM was shut down", { alpha: { copies: ["beta"], isStopped: true } }],
    ["the copy gets no points any more", { alpha: { copies: [] } }],
    ["the copy cannot start", { beta: {} }],
  ])("no host is elected if %s", (_, facts) => {
    const hosts = new Hosts({ facts });
    hosts.cutOff.add("alpha");
    expect(hosts.pass(120_000, () => hosts.of("gamma").record.promised > 1)).toBeUndefined();
  });

  it("an owner whose leases do not reach its fuse lets another host take over", () => {
    const hosts = new Hosts();
    hosts.facts.alpha = { copies: ["beta"], isFit: false };
    expect(hosts.pass(60_000, () => hosts.isElected("beta"))).toBeDefined();
  });

  it("an heir does not keep the voters bound, and a winner outdoes a handover that was taken back", () => {
    const hosts = new Hosts({ facts: { alpha: { copies: ["beta"], movingTo: "gamma" } } });
    expect(hosts.hasLease("gamma")).toBe(true);
    hosts.cutOff.add("alpha");
    expect(hosts.pass(60_000, () => hosts.isElected("beta"))).toBeLessThanOrEqual(31_000);
    expect(hosts.of("beta").record.claim.generation).toBe(4);
  });
});

describe("after a fault", () => {
  it("the owner keeps the domain if it returns a few seconds after all others", () => {
    const hosts = new Hosts();
    for (const host of HOSTS) hosts.cutOff.add(host);
    hosts.pass(60_000);
    hosts.cutOff.delete("beta");
    hosts.cutOff.delete("gamma");
    hosts.pass(TIMES.graceMs - TIMES.renewMs);
    hosts.cutOff.clear();
    hosts.pass(60_000);
    expect(hosts.of("beta").record.claim).toMatchObject({ owner: "alpha", term: 1 });
    expect(hosts.hasLease("alpha")).toBe(true);
  });

  /** Both other voters vote for beta, and beta never hears of it. */
  function afterLostVotes(): { hosts: Hosts; claim: Claim } {
    const hosts = new Hosts({ facts: { beta: {} } });
    const { claim } = hosts.of("alpha").record;
    hosts.cutOff.add("alpha");
    hosts.pass(30_000);
    const request: Request = { type: "stand", claim, term: 5, generation: 3, sentAtMs: hosts.nowMs };
    for (const host of ["beta", "gamma"])
      expect(hosts.take(host, { type: "asked", from: "beta", request })?.isYes).toBe(true);
    return { hosts, claim };
  }

  it("an owner goes on in a later term than a candidate that has failed", () => {
    const { hosts } = afterLostVotes();
    hosts.cutOff.clear();
    expect(hosts.pass(10_000, () => hosts.hasLease("alpha"))).toBeDefined();
    expect(hosts.of("gamma").record.claim).toMatchObject({ owner: "alpha", term: 6, generation: 1 });
  });

  it("a voter that has lost its journal waits a whole promise, and takes up the others' promises", () => {
    const { hosts, claim } = afterLostVotes();
    hosts.states.set("gamma", start("gamma", { claim, promised: 1, isBlank: true }, { nowMs: hosts.nowMs }));
    hosts.facts.alpha = { copies: ["beta"], isFit: false };
    hosts.cutOff.clear();
    expect(hosts.pass(60_000, () => !hosts.of("gamma").record.isBlank)).toBeGreaterThanOrEqual(
      TIMES.promiseMs,
    );
    expect(hosts.of("gamma").record.promised).toBe(5);
  });

  it("a late grant of an earlier claim does not confirm the present one", () => {
    const hosts = new Hosts();
    const request: Request = { type: "ask", claim: hosts.of("alpha").record.claim, sentAtMs: 0 };
    hosts.cutOff.add("alpha");
    hosts.take("alpha", { type: "end" });
    const answer = { isYes: true, promised: 1, isBlank: false };
    hosts.take("alpha", { type: "answered", from: "beta", request, answer });
    expect(hosts.of("alpha").record.isReleased).toBeUndefined();
  });

  it("a vote that comes later than a lease lasts does not count", () => {
    const hosts = new Hosts();
    const { claim } = hosts.of("beta").record;
    const request: Request = { type: "stand", claim, term: 2, generation: 3, sentAtMs: 0 };
    const round = { request, yes: [{ host: "beta", signature: "" }], heard: ["beta"], promised: 2 };
    const termAfter = (nowMs: number): number | undefined => {
      const event = {
        type: "answered",
        from: "gamma",
        request,
        answer: { isYes: true, promised: 2, isBlank: false },
      } as const;
      return step({ ...hosts.of("beta"), round }, event, { nowMs, chance: 0, facts: hosts.factsOf("beta") })
        .state.record?.claim.term;
    };
    expect([termAfter(TIMES.suspendMs), termAfter(TIMES.suspendMs + 1)]).toEqual([2, 1]);
  });
});

describe("while the failover is paused", () => {
  function pausedHosts(): Hosts {
    const hosts = new Hosts();
    hosts.facts.alpha = { ...hosts.facts.alpha, wantsPause: true };
    hosts.pass(500);
    hosts.cutOff.add("alpha");
    return hosts;
  }

  it("the owner keeps its lease without the voters, and they elect no other host", () => {
    const hosts = pausedHosts();
    expect(hosts.pass(600_000, () => !hosts.hasLease("alpha") || hosts.isElected("beta"))).toBeUndefined();
  });

  it("the wish is on again only after the voters have granted a lease", () => {
    const hosts = pausedHosts();
    hosts.pass(60_000);
    hosts.facts.alpha = { ...hosts.facts.alpha, wantsPause: false };
    hosts.pass(4_000);
    expect(hosts.of("alpha").record.claim.wish).toBe("off");
    hosts.cutOff.clear();
    expect(hosts.pass(4_000, () => hosts.of("beta").record.claim.wish === "on")).toBeDefined();
    hosts.cutOff.add("alpha");
    expect(hosts.pass(60_000, () => hosts.isElected("beta"))).toBeDefined();
  });

  it("a pause that no majority has granted gives no lease", () => {
    const hosts = new Hosts();
    hosts.cutOff.add("alpha");
    hosts.facts.alpha = { ...hosts.facts.alpha, wantsPause: true };
    expect(hosts.pass(13_000, () => !hosts.hasLease("alpha"))).toBeDefined();
  });
});
