/** Tests clusters and hosts ten times as large as usual, with real records. */

import { AsyncLocalStorage } from "node:async_hooks";
import { afterEach, describe, expect, test, vi } from "vitest";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { showDomain } from "../../../node/api/domains/domain-detail.ts";
import { domainRows } from "../../../node/api/domains/domain-rows.ts";
import { MigrationBook } from "../../../node/api/migrations/migration-book.ts";
import { likelyFirst, plan } from "../../../node/api/migrations/plan.ts";
import { withTypedNames } from "../../../node/api/typed-names.ts";
import type { ApiHandlers } from "../../../node/contract/api.ts";
import { HostMembership } from "../../../node/control/membership/host-membership.ts";
import { Peers } from "../../../node/control/peers/peers.ts";
import { HostPlacements } from "../../../node/control/placement/host-placements.ts";
import type { ReportRequest } from "../../../node/ipc/data-side.ts";
import { domainRecord } from "../../contract/metadata-records.ts";
import { CountingStore } from "../../storage/blocks/counting-store.ts";
import { MemoryMetadata } from "../../storage/metadata/memory-metadata.ts";
import { NO_LABELS } from "../control/labels/no-labels.ts";
import { GossipHosts } from "../control/peers/gossip-hosts.ts";
import { type Crowd, crowdHandlers, USER_CALL } from "./crowd.ts";
import { published } from "./published.ts";

const all = new GossipHosts();
afterEach(() => vi.restoreAllMocks());

test("`status` goes through all hosts and domains as often among 1000 domains as among 20", async () => {
  // The hosts' timers call these methods too. Only the calls that `status` causes count.
  const tally = new AsyncLocalStorage<number[]>();
  const walks: [object, string][] = [
    [HostPlacements.prototype, "views"],
    [HostMembership.prototype, "views"],
    [HostMembership.prototype, "active"],
    [Peers.prototype, "views"],
  ];
  for (const [index, [prototype, name]] of walks.entries()) {
    const methods = prototype as Record<string, () => unknown>;
    const walk = methods[name]!;
    vi.spyOn(methods, name).mockImplementation(function (this: unknown, ...args) {
      const calls = tally.getStore();
      if (calls !== undefined) calls[index]!++;
      return walk.apply(this, args);
    });
  }
  const walksAmong = async (crowd: Crowd): Promise<number[]> => {
    try {
      const handlers = await crowdHandlers(all, crowd);
      const calls = walks.map(() => 0);
      const { counts } = await tally.run(calls, () => handlers.status({}, USER_CALL));
      expect(counts).toMatchObject({ hosts: crowd.hosts, domains: (crowd.hosts - 1) * crowd.domainsEach });
      return [...calls];
    } finally {
      await all.stop();
    }
  };
  const few = await walksAmong({ hosts: 11, domainsEach: 2 });
  expect(few[0]).toBeGreaterThan(0);
  expect(await walksAmong({ hosts: 101, domainsEach: 10 })).toEqual(few);
});

test.each(["own", "away"])(
  "a list of 500 domains (%s) needs as many questions to the database and the data process as a list of 5",
  async (where) => {
    const questionsFor = async (count: number): Promise<string[]> => {
      const asked: string[] = [];
      const counted = <T extends object>(name: string, part: T): T =>
        new Proxy(part, {
          get: (target, key) => {
            const value = Reflect.get(target, key);
            if (typeof value === "object" && value !== null) return counted(`${name}.${String(key)}`, value);
            if (typeof value !== "function") return value;
            return (...args: unknown[]) => {
              asked.push(`${name}.${String(key)}`);
              return value.apply(target, args);
            };
          },
        });
      const metadata = new MemoryMetadata();
      const owner = where === "own" ? "alpha" : "beta";
      for (let number = 0; number < count; number++) {
        const id = `d-${number}`;
        await metadata.domains.put(domainRecord({ id, name: id, owner, generation: 3 }), { sync: false });
        await metadata.replicas.put(
          { domain: id, host: "gamma", generation: 2, updatedAt: 1 },
          { sync: false },
        );
        // This protection has ended, and its copy remains.
        const point = { generation: 1, number: 4, atMs: 1 };
        await metadata.replications.put({ domain: id, host: "delta", point }, { sync: false });
      }
      const data = {
        status: {
          reportAll: async (all: readonly ReportRequest[]) =>
            all.map(({ generations }) => ({ hypervisorState: "running", lacking: generations.map(() => 7) })),
        },
      };
      const deps = {
        self: "alpha",
        hostName: "alpha",
        migrations: new MigrationBook(() => 0),
        metadata: counted("metadata", metadata),
        data: () => counted("data", data),
        peers: { nameOf: (host: string) => host },
        membership: { isMember: () => true },
        placements: published(() => []),
        failover: { look: () => undefined, claims: new Map() },
        labels: NO_LABELS,
      } as unknown as ApiDeps;
      const rows = await domainRows(deps);
      expect(rows).toHaveLength(count);
      const lacking = where === "own" ? { dirtyBlocks: 7 } : {};
      expect(rows[0]!.replicas).toEqual([
        { hostName: "gamma", kind: "left-over", generation: 2, ageSeconds: expect.any(Number), ...lacking },
        { hostName: "delta", kind: "left-over", generation: 1, ageSeconds: expect.any(Number) },
      ]);
      return asked;
    };
    expect(await questionsFor(500)).toEqual(await questionsFor(5));
  },
);

// `db` could also be the beginning of an id.
test.each(["web", "db"])(
  "`show %s` reads as many records among 1000 other domains as among 10",
  async (name) => {
    const readsAmong = async (count: number): Promise<number> => {
      const store = new CountingStore();
      const metadata = new MemoryMetadata(store);
      const put = (id: string, named = id) =>
        metadata.domains.put(domainRecord({ id, name: named, owner: "alpha" }), { sync: false });
      await put("meant", name);
      for (let number = 0; number < count; number++) await put(`other-${number}`);
      const deps = {
        self: "alpha",
        hostName: "alpha",
        dataDir: ".",
        metadata,
        singleCopy: new Set(),
        peers: { nameOf: (host: string) => host },
        membership: { isMember: () => true },
        cluster: { list: () => undefined },
        placements: published(() => []),
        failover: { look: () => undefined, claims: new Map() },
        recovery: { cameFrom: async () => undefined },
        data: () => ({ status: { reportAll: async () => [{ hypervisorState: "running", lacking: [] }] } }),
        labels: NO_LABELS,
      } as unknown as ApiDeps;
      const show: ApiHandlers["show"] = ({ domain }) => showDomain(deps, domain);
      const handlers = withTypedNames(deps, { show } as ApiHandlers);
      const ask = () => handlers.show({ domain: name }, undefined as never);
      await ask();
      await put("other-0");
      Object.assign(store, { reads: 0, scanned: 0 });
      expect(await ask()).toMatchObject({ id: "meant" });
      return store.reads + store.scanned;
    };
    expect(await readsAmong(1000)).toBe(await readsAmong(10));
  },
);

describe("a plan for the nearest hosts, in a cluster of 60", () => {
  /** Returns the names of the hosts that are asked, in their order, and of those in the plan that would take the domain. */
  async function planWith(
    nearest: number | undefined,
    { refusing = [], dead = [] }: { refusing?: readonly string[]; dead?: readonly string[] } = {},
  ): Promise<{ asked: string[]; takers: string[] }> {
    const asked: string[] = [];
    const hosts = Array.from({ length: 59 }, (_, number) => `host-${number}`);
    const metadata = new MemoryMetadata();
    for (const [host, generation] of [...Object.entries({ "host-7": 2, "host-31": 5, "host-50": 4 })])
      await metadata.replicas.put({ domain: "web", host, generation, updatedAt: 1 }, { sync: false });
    const deps = {
      metadata,
      self: "alpha",
      membership: {
        views: () =>
          hosts.map((host, number) => ({
            host,
            status: dead.includes(host) ? "dead" : "alive",
            freeBytes: number % 2 === 0 ? 1 << 30 : 1 << 10,
          })),
        view: () => undefined,
      },
      reach: { wayTo: () => undefined },
      networks: { all: () => [], isBeyondRouter: () => false },
      peers: {
        views: () => hosts.map((host) => ({ host, hostName: host, addresses: [] })),
        ask: async (host: string) => {
          asked.push(host);
          const copies = [{ kind: "none" }];
          return {
            host,
            ask: async () => [],
            differences: async () => [],
            probe: async () => (refusing.includes(host) ? { refusal: "it is full" } : { copies }),
          };
        },
      },
      data: () => ({
        checks: { doubted: async () => undefined },
        domains: {
          fitting: async () => ({
            name: "web",
            hypervisor: "wasm",
            memoryBytes: 1,
            config: "{}",
            vbds: [],
            generation: 6,
          }),
        },
        migrations: { needs: async () => "needs" },
        plans: {
          learnMoves: async () => undefined,
          plan: async (_: string, probes: readonly object[]) => probes.map(() => []),
          forecast: async (_: string, ways: readonly object[]) => ways.map(() => ({})),
        },
      }),
      failover: { look: () => undefined, claims: new Map() },
    } as unknown as ApiDeps;
    await metadata.domains.put(domainRecord({ id: "web", name: "web", owner: "alpha" }), { sync: false });
    const rows = await plan(deps, "web", { nearest });
    return {
      asked,
      takers: rows.filter(({ refusal }) => refusal === undefined).map(({ hostName }) => hostName),
    };
  }

  test("asks each of them once: first those with a copy, the newest first, then those with room", async () => {
    const { asked, takers } = await planWith(5);
    expect(asked.slice(0, 3)).toEqual(["host-31", "host-50", "host-7"]);
    expect(asked).toHaveLength(5);
    for (const host of asked.slice(3)) expect(Number(host.slice(5)) % 2, host).toBe(0);
    expect(takers.toSorted()).toEqual(asked.toSorted());
  });

  test("asks the next ones if some would not take the domain, and no dead one", async () => {
    const { asked, takers } = await planWith(5, { refusing: ["host-31", "host-7"], dead: ["host-50"] });
    expect(asked.slice(0, 2)).toEqual(["host-31", "host-7"]);
    expect(asked).toHaveLength(10);
    expect(asked).not.toContain("host-50");
    expect(takers).toHaveLength(8);
  });

  test("without a number, all hosts are asked", async () => {
    expect((await planWith(undefined)).asked).toHaveLength(59);
  });

  test("a host that only got points counts as a host with a copy", async () => {
    const views = Array.from({ length: 59 }, (_, number) => ({ host: `host-${number}`, freeBytes: number }));
    const metadata = new MemoryMetadata();
    const point = { generation: 1, number: 4, atMs: 1 };
    await metadata.replications.put({ domain: "web", host: "host-0", point }, { sync: false });
    const deps = { metadata, membership: { views: () => views }, peers: { views: () => views } };
    const [first] = await likelyFirst(deps as unknown as ApiDeps, { id: "web", bytesNeeded: 1 });
    expect(first!.host).toBe("host-0");
  });

  test("the domains of a drained host are spread over the hosts", async () => {
    const views = Array.from({ length: 59 }, (_, number) => ({ host: `host-${number}`, freeBytes: 1 << 30 }));
    const deps = {
      metadata: new MemoryMetadata(),
      membership: { views: () => views },
      peers: { views: () => views },
      failover: { look: () => undefined, claims: new Map() },
    } as unknown as ApiDeps;
    const first = await Promise.all(
      Array.from({ length: 200 }, async (_, number) => {
        const [peer] = await likelyFirst(deps, { id: `domain-${number}`, bytesNeeded: 1 });
        return peer!.host;
      }),
    );
    expect(new Set(first).size).toBeGreaterThan(45);
  });
});
