/** Tests when beta may start its copy of a domain whose owner, alpha, asks for no lease any more. */

import { expect, test } from "vitest";
import { firstToTakeOver, OwnCopies, type OwnCopy } from "../../../../node/control/failover/own-copies.ts";
import type { Claim } from "../../../../protocol/failover/claim.ts";
import type { Testimony } from "../../../../protocol/recovery.ts";
import { NO_LABELS } from "../labels/no-labels.ts";

const GIB = 2 ** 30;
const CLAIM: Claim = {
  guard: { born: 1, number: 1, voters: ["alpha", "beta", "gamma"], patience: 1 },
  term: 1,
  generation: 3,
  serial: 1,
  owner: "alpha",
  copies: ["beta"],
  since: 3,
  wish: "on",
};

type Facts = {
  upMs?: number;
  mine?: Partial<Testimony>;
  /** alpha is up, and answers the question about its lease with this, or with an error of this code. */
  alpha?: { isLeaseless: boolean } | string;
  adopter?: string;
  state?: "gone";
  isUnable?: boolean;
  isExcluded?: boolean;
  leaseObstacle?: string;
  freeBytes?: number;
  stale?: string;
  pointsObstacle?: string;
};

function copyWith(facts: Facts): Promise<OwnCopy> {
  return copiesWith(facts).now("web", CLAIM);
}

function copiesWith(facts: Facts, otherParts: object = {}): OwnCopies {
  const { upMs = 300_000, mine, alpha, adopter, isUnable = false, leaseObstacle, freeBytes } = facts;
  const testimony: Testimony = {
    host: "beta",
    claim: { owner: "alpha", generation: 3 },
    guest: "none",
    isStopped: false,
    outgoing: undefined,
    incoming: undefined,
    replica: 3,
    ...mine,
  };
  const outlook = async () => {
    if (typeof alpha === "string") throw Object.assign(new Error(alpha), { code: alpha });
    return alpha;
  };
  const deps = {
    nowMs: () => upMs,
    afterBootMs: 300_000,
    metadata: {
      journal: { list: async () => [] },
      domains: { get: async () => ({ state: facts.state ?? "away" }) },
    },
    nameOf: (host: string) => host,
    living: () => (alpha === undefined ? [] : ["alpha"]),
    link: { ask: outlook },
    claimants: () => (adopter === undefined ? [] : [{ host: adopter, generation: 4 }]),
    restarts: { look: () => ({ isUnable }) },
    leases: () => ({ obstacle: async () => leaseObstacle }),
    data: () => ({
      recovery: {
        find: async () => ({ description: { id: "web", memoryBytes: 2 * GIB } }),
        testify: async () => testimony,
        pointsObstacle: async () => facts.pointsObstacle,
      },
      migrations: { freeMemory: async () => freeBytes },
    }),
    pointsOf: async () => ({ points: [] }),
    shutdown: { obstacle: undefined },
    stale: { whyStale: async () => facts.stale },
    isExcluded: () => facts.isExcluded ?? false,
    labels: NO_LABELS,
    ...otherParts,
  };
  return new OwnCopies(deps as unknown as ConstructorParameters<typeof OwnCopies>[0]);
}

const FROZEN: Partial<Testimony> = {
  guest: "suspended",
  incoming: { migration: "m-1", peer: "alpha", generation: 3, phase: "prepared", missingBlocks: 0 },
};

const RECEIVING: Partial<Testimony> = { incoming: { ...FROZEN.incoming!, phase: "receiving" } };

test.each<[string, Facts]>([
  ["the source of a migration to it is lost", { mine: RECEIVING }],
  ["it has been up for `afterBootMs`, and has no limit of memory", {}],
  ["it has just enough memory", { freeBytes: 2 * GIB }],
  ["the guest is frozen here, and has its memory", { mine: FROZEN, freeBytes: 0 }],
  ["the owner is up, and needs a lease", { alpha: { isLeaseless: false } }],
  ["the owner seems to be up, and does not answer", { alpha: "NETWORK_TIMEOUT" }],
])("a host may start its copy if %s", async (_, facts) => {
  expect(await copyWith(facts)).toEqual({ generation: 3 });
});

test.each<[string, Facts]>([
  ["it has just booted, and waits 240 s more", { upMs: 60_000 }],
  ["it has just booted, and waits 1 s more", { upMs: 299_999 }],
  ["it has no complete replica", { mine: { replica: undefined } }],
  [
    "its replica is too old: it is from before the last failover, or before failover was enabled",
    { mine: { replica: 2 } },
  ],
  ["alpha is up, and may run the VM without a lease", { alpha: { isLeaseless: true } }],
  ["migrating to it from alpha, which is up", { mine: RECEIVING, alpha: { isLeaseless: false } }],
  ["restored from a backup", { state: "gone" }],
  ["the cluster no longer admits it", { isExcluded: true }],
  ["delta has the VM", { adopter: "delta" }],
  ["it has recently failed to boot the VM", { isUnable: true }],
  ["its replica gets no recovery points", { stale: "gets no recovery points" }],
  ["it cannot set aside 2 older points", { pointsObstacle: "it cannot set aside 2 older points" }],
  ["it has no fuse", { leaseObstacle: "it has no fuse" }],
  ["it has 1GiB of memory free, and the VM needs 2GiB", { freeBytes: GIB }],
])("a host does not start its copy, and says: %s", async (obstacle, facts) => {
  expect(await copyWith(facts)).toEqual({ obstacle: expect.stringContaining(obstacle) });
});

test.each<[Facts, object]>([
  [{ upMs: 60_000 }, { waitsMs: 240_000 }],
  [{ upMs: 60_000, mine: { replica: undefined } }, { obstacle: "it has no complete replica" }],
  [{}, { waitsMs: 0 }],
])("a host with %j promises what it would do", async (facts, promise) => {
  expect(await copiesWith(facts).promise("web", CLAIM)).toMatchObject(promise);
});

test.each([
  ["is as good as the second", "beta", {}],
  ["has just booted", "gamma", { waitsMs: 1 }],
  ["has a much older point", "gamma", { atMs: 1 }],
  ["has a damaged replica", "gamma", { damagedBytes: 4096 }],
])("if the first host %s, %s is said to take over", (_, host, ofBeta) => {
  const promiseOf = (host: string, { waitsMs = 0, atMs = 100_000, damagedBytes = 0 }) =>
    [
      host,
      {
        generation: 3,
        waitsMs,
        replica: { host, generation: 3, point: { name: "3.1", atMs }, damagedBytes },
      },
    ] as const;
  const promises = new Map([promiseOf("beta", ofBeta), promiseOf("gamma", {})]);
  expect(firstToTakeOver(["beta", "gamma"], promises, NO_LABELS)?.host).toBe(host);
});

test("a host does not start its copy if it lacks a label that the VM requires", async () => {
  const copies = copiesWith({}, { labels: { obstacleHere: () => "it lacks the label" } });
  expect(await copies.now("web", CLAIM)).toEqual({ obstacle: "it lacks the label" });
});

/** beta's point is of second 100. gamma has a replica, too. */
function betaBeside(
  gamma: { name: string; atMs: number; mayTakeOver: boolean; isDrained?: boolean },
  clock = { nowMs: 300_000 },
) {
  const points = { beta: { name: "3.4", atMs: 100_000 }, gamma };
  const copies = copiesWith(
    {},
    {
      nowMs: () => clock.nowMs,
      living: () => ["gamma"],
      labels: { obstacleHere: () => undefined, isInMaintenance: () => gamma.isDrained },
      replicaOn: async () => Number.parseInt(gamma.name, 10),
      link: { ask: async () => ({ isBound: false, mayTakeOver: gamma.mayTakeOver }) },
      pointsOf: async (host: "beta" | "gamma") => ({ points: [points[host]] }),
    },
  );
  return (): Promise<OwnCopy> => copies.now("web", { ...CLAIM, copies: ["beta", "gamma"] });
}

test.each([
  ["a much newer point", { name: "3.9", atMs: 131_000, mayTakeOver: true }, true],
  ["a point of a later generation", { name: "4.1", atMs: 100_000, mayTakeOver: true }, true],
  ["the end of the generation", { name: "3.end", atMs: 100_000, mayTakeOver: true }, true],
  [
    "a much newer point, in maintenance",
    { name: "3.9", atMs: 280_000, mayTakeOver: true, isDrained: true },
    false,
  ],
  [
    "a far newer point, in maintenance",
    { name: "3.9", atMs: 281_000, mayTakeOver: true, isDrained: true },
    true,
  ],
  ["a slightly newer point", { name: "3.5", atMs: 130_000, mayTakeOver: true }, false],
  ["a much newer point that it cannot start", { name: "3.9", atMs: 900_000, mayTakeOver: false }, false],
])("a host compares its replica with that of another host, which has %s", async (_, gamma, yields) => {
  const obstacle = { obstacle: "gamma has a newer recovery point", yieldsTo: "gamma" };
  expect(await betaBeside(gamma)()).toEqual(yields ? obstacle : { generation: 3 });
});

test("a host takes over after 50 s if the one with the newer point is not elected", async () => {
  const clock = { nowMs: 300_000 };
  const look = betaBeside({ name: "3.9", atMs: 900_000, mayTakeOver: true }, clock);
  for (; clock.nowMs < 350_000; clock.nowMs += 2_000) expect(await look()).toHaveProperty("yieldsTo");
  expect(await look()).toEqual({ generation: 3 });
});

test.each([
  ["is damaged, and an older one is sound", 4096, { atMs: 1, damagedBytes: 0 }, "gamma", undefined],
  ["is sound, and a newer one is damaged", 0, { atMs: 900_000, damagedBytes: 4096 }, undefined, "gamma"],
  ["is damaged, and so is a newer one", 4096, { atMs: 900_000, damagedBytes: 4096 }, "gamma", undefined],
  ["is damaged, and an older one has no checksums", 4096, { atMs: 1 }, undefined, undefined],
])("a host's replica %s", async (_, damagedBytes, { atMs, ...gamma }, yieldsTo, passedOver) => {
  const held = {
    beta: { points: [{ name: "3.4", atMs: 100_000 }], damagedBytes },
    gamma: { points: [{ name: "3.9", atMs }], ...gamma },
  };
  const copies = copiesWith(
    {},
    {
      living: () => ["gamma"],
      replicaOn: async () => 3,
      link: { ask: async () => ({ mayTakeOver: true }) },
      pointsOf: async (host: "beta" | "gamma") => held[host],
    },
  );
  const found = await copies.now("web", { ...CLAIM, copies: ["beta", "gamma"] });
  expect(found).toMatchObject(yieldsTo ? { yieldsTo } : { generation: 3 });
  expect(copies.passedOver("web")).toBe(passedOver);
});
