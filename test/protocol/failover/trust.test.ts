/** Tests whose word about a guard a host takes. alpha has the domain, beta a replica, gamma votes, and delta has no part. */

import { describe, expect, it } from "vitest";
import type { Claim } from "../../../protocol/failover/claim.ts";
import { start } from "../../../protocol/failover/guard.ts";
import type { GuardState } from "../../../protocol/failover/state.ts";
import { isVouchedFor, type Knowledge, mayBeginGuard, mayTell } from "../../../protocol/failover/trust.ts";

const ON: Claim = {
  guard: { born: 1, number: 1, voters: ["alpha", "beta", "gamma"], patience: 1 },
  term: 1,
  generation: 1,
  serial: 1,
  owner: "alpha",
  copies: ["beta"],
  since: 1,
  wish: "on",
};
const ENDED: Claim = { ...ON, serial: 2, wish: "ended" };
const INVENTED: Claim = { ...ON, guard: { born: 99, number: 1, voters: ["x", "y", "z"], patience: 1 } };

const WITNESS: Knowledge = {
  nowMs: 1_000,
  journal: undefined,
  copies: [],
  invitation: undefined,
  published: { host: "alpha", replicas: ["beta"], isUndisputed: true },
};
const OWNER: Knowledge = { ...WITNESS, journal: { owner: "alpha", generation: 1 }, copies: ["beta"] };
const AT_DELTA = { host: "delta", replicas: [], isUndisputed: true };

/** The host is bound for the first 25 s. */
function hostWith(self: string, claim?: Claim): GuardState {
  const isReleased = claim?.wish === "ended" && claim.owner === self;
  const record = claim && { claim, promised: 1, isBlank: false, ...(isReleased && { isReleased }) };
  return start(self, record, { nowMs: 0 });
}

describe.each<[string, Claim | undefined]>([
  ["has no guard", undefined],
  ["has a guard", ON],
  ["had a guard", ENDED],
])("if the domain %s", (_, known) => {
  it.each([
    ["alpha", OWNER],
    ["gamma", WITNESS],
  ])("%s takes neither a guard nor an invitation from a host without a part", (self, knows) => {
    const state = hostWith(self, known);
    for (const claim of [INVENTED, { ...ON, term: 9 }, { ...INVENTED, wish: "ended" as const }])
      expect(mayTell(state, { from: "delta", claim }, knows)).toBe(false);
    expect(mayBeginGuard(state, "delta", knows)).toBe(false);
    const disputed = { ...knows, nowMs: 60_000, published: { ...AT_DELTA, isUndisputed: false } };
    expect(mayBeginGuard(state, "delta", disputed)).toBe(false);
  });

  it("a witness takes the owner's invitation and its next guard", () => {
    const [state, claim] = [hostWith("gamma", known), { ...ON, guard: { ...ON.guard, number: 2 } }];
    expect(mayBeginGuard(state, "alpha", WITNESS)).toBe(true);
    expect(mayTell(state, { from: "alpha", claim }, WITNESS)).toBe(true);
  });
});

it("an owner without a guard takes none from a single host, even if that host has a replica or was a voter", () => {
  for (const known of [undefined, ENDED]) {
    for (const claim of [INVENTED, { ...ON, term: 9 }])
      expect(mayTell(hostWith("alpha", known), { from: "beta", claim }, OWNER)).toBe(false);
  }
});

it("a voter believes a new owner outside the guard only when the old one has stopped asking", () => {
  const moved = { ...WITNESS, published: AT_DELTA };
  expect(mayBeginGuard(hostWith("gamma", ON), "delta", moved)).toBe(false);
  expect(mayBeginGuard(hostWith("gamma", ON), "delta", { ...moved, nowMs: 25_000 })).toBe(true);
  expect(mayBeginGuard(hostWith("gamma", ENDED), "delta", moved)).toBe(true);
});

it("an invited voter that has missed the owner's first request hears the host with the replica, for that guard only", () => {
  const invited = { ...WITNESS, invitation: { guard: ON.guard, by: "alpha" } };
  const hears = (from: string, claim: Claim): boolean => mayTell(hostWith("gamma"), { from, claim }, invited);
  expect([hears("beta", ON), hears("beta", INVENTED), hears("delta", ON)]).toEqual([true, false, false]);
});

it("any host is told that a guard has ended", () => {
  expect(mayTell(hostWith("alpha", ENDED), { from: "delta", claim: ON }, OWNER)).toBe(true);
});

it("an owner whose data folder is from before the guard believes a majority with one of its replicas", () => {
  const believes = (hosts: string[], knows = OWNER, known?: Claim): boolean =>
    isVouchedFor(hostWith("alpha", known), { claim: ON, hosts }, knows);
  expect(believes(["beta", "gamma"])).toBe(true);
  expect(believes(["beta"])).toBe(false);
  expect(believes(["beta", "gamma"], { ...OWNER, copies: [] })).toBe(false);
  expect(believes(["beta", "gamma"], OWNER, ENDED)).toBe(false);
});
