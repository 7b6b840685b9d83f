/** Tests which hosts are asked for the health of their VMs, and what is believed of their answers. */

import { expect, test } from "vitest";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { Changes } from "../../../node/api/events/changes.ts";
import { ClusterHealth, partOfHealth } from "../../../node/api/health/cluster-health.ts";
import { toldProblems } from "../../../node/api/health/told-problems.ts";
import type { Health, HealthPart } from "../../../node/contract/schemas/status.ts";

const LATE = { code: "COPY_LATE", isUrgent: true, domain: "vm-0", says: "late" } as const;

/** Each of the other hosts has one VM, with a replica on this host. `answer` stands for these hosts. */
function clusterOf(count: number, answer: (host: string) => Partial<Health> | Promise<Partial<Health>>) {
  const state = { nowMs: 0, asked: [] as string[], status: "alive" };
  const views = Array.from({ length: count }, (_, index) => {
    const [name, replicas] = [`vm-${index}`, [{ host: "self", generation: 1 }]];
    return { claim: { domain: name, name, host: `host-${index}`, generation: 1, seq: 1, replicas } };
  });
  const read = async (host: string, { params }: { params: { only?: HealthPart } }): Promise<Health> => {
    state.asked.push(host);
    return partOfHealth({ wants: [], replicated: [], ...(await answer(host)) }, params.only);
  };
  const changes = new Changes();
  const deps = {
    eventLog: { changes },
    self: "self",
    peers: { nameOf: (host: string) => host },
    placements: { views: () => views },
    membership: { statusOf: () => state.status },
    reader: { read },
  };
  return { state, views, changes, health: new ClusterHealth(deps as unknown as ApiDeps, () => state.nowMs) };
}

test("a host is believed only about its own VMs, and not at all when it is dead", async () => {
  const { health, state } = clusterOf(2, (host) => ({
    wants: [{ ...LATE, host }],
    replicated: [{ domain: "vm-0", generation: host === "host-0" ? 1 : 9, protection: [] }],
  }));
  expect((await health.forStatus()).wants).toEqual([{ ...LATE, host: "host-0" }]);
  expect((await health.replicated()).get("vm-0")?.generation).toBe(1);
  state.status = "dead";
  expect(await health.forStatus()).toMatchObject({ wants: [], unheard: [] });
});

test("a host is believed only about the checks of its own copies", async () => {
  const copy = {
    domain: "vm-0",
    name: "old",
    hostName: "other",
    kind: "live",
    verdict: "sound",
    findings: [],
  } as const;
  const { health, state } = clusterOf(2, () => ({ checks: [copy] }));
  const believed = [{ ...copy, name: "vm-0", hostName: "host-0" }];
  expect(await health.checks("vm-0")).toEqual(believed);
  expect(state.asked).toEqual(["host-0"]);
  expect((await health.forStatus()).checks).toEqual(believed);
});

test("a problem that only a later version knows keeps its text and its urgency", async () => {
  const { health } = clusterOf(1, () => ({ wants: [{ ...LATE, code: "NEW", says: "this host burns" }] }));
  expect((await health.forStatus()).wants).toMatchObject([{ isUrgent: true, says: "host-0 burns" }]);
});

test("the status names a host that no longer answers, in place of its old answer", async () => {
  let isAnswering = true;
  const { health, state } = clusterOf(1, () => {
    if (!isAnswering) throw new Error("no such method");
    return { wants: [LATE] };
  });
  expect(toldProblems({ domains: [], told: await health.forStatus() }, [LATE])).toEqual([]);
  isAnswering = false;
  state.nowMs = 60_000;
  expect(toldProblems({ domains: [], told: await health.forStatus() }, [])).toMatchObject([
    { code: "HEALTH_UNKNOWN", host: "host-0" },
  ]);
});

test("the first status among 200 hosts has the problems of the last one, and each caller gets its part", async () => {
  const domain = "vm-199";
  const sound = {
    domain,
    name: domain,
    hostName: "host-199",
    kind: "live",
    verdict: "sound",
    findings: [],
  } as const;
  const checks = [sound, { ...sound, problem: "a read error" }];
  const replicated = [{ domain, generation: 1, protection: [] }];
  const { health } = clusterOf(200, () => ({ wants: [{ ...LATE, domain }], checks, replicated }));
  expect(await health.forStatus()).toMatchObject({ wants: [{ domain }], checks: [checks[1]], unheard: [] });
  expect([...(await health.replicated()).values()]).toEqual(replicated);
  expect(await health.checks()).toEqual(checks);
});

test("in a large cluster, a failed request is repeated long before an answer would expire", async () => {
  const { health, state } = clusterOf(200, (host) => {
    if (host === "host-7" && state.nowMs === 0) throw new Error("timed out");
    return {};
  });
  expect((await health.forStatus()).unheard).toEqual(["host-7"]);
  state.nowMs = 5_000;
  expect((await health.forStatus()).unheard).toEqual([]);
  expect(state.asked.slice(200)).toEqual(["host-7"]);
});

test("the hosts of a large cluster are asked in turn, and again when a VM has changed", async () => {
  const { health, state, views } = clusterOf(292, () => ({}));
  expect((await health.forStatus()).unheard).toHaveLength(36);
  expect((await health.forStatus()).unheard).toEqual([]);
  views[7]!.claim.seq++;
  await health.forStatus();
  expect(state.asked.slice(292)).toEqual(["host-7"]);
});

test("a host that reports a change is asked again at once", async () => {
  const { health, state, changes } = clusterOf(2, () => ({}));
  await health.forStatus();
  const following = new AbortController();
  await new Promise((heard) => {
    changes.onChange(heard);
    changes.followOthers({ others: () => ["host-1"], ask: async () => "mark" }, following.signal);
  });
  following.abort();
  await health.forStatus();
  expect(state.asked).toEqual(["host-0", "host-1", "host-1"]);
});

test("a late report of a change causes an event, but a slow host does not keep clients reading", async () => {
  let report = Promise.withResolvers<Partial<Health>>();
  const { health, state, changes } = clusterOf(1, () => report.promise);
  let events = 0;
  changes.onChange(() => events++);
  const mark = await changes.next(undefined);
  const reportLate = async (generation: number) => {
    expect((await health.replicated()).get("vm-0")?.generation).not.toBe(generation);
    report.resolve({ replicated: [{ domain: "vm-0", generation, protection: [] }] });
    await expect.poll(async () => (await health.replicated()).get("vm-0")?.generation).toBe(generation);
  };
  await reportLate(1);
  expect(events).toBe(1);
  expect(await changes.next(undefined)).toBe(mark);
  [report, state.nowMs] = [Promise.withResolvers(), 2_000];
  await reportLate(2);
  expect(events).toBe(1);
});
