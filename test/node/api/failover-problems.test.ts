/** Tests what `status` and the metrics say about domains that restart by themselves. */

import { expect, it } from "vitest";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { stuckRestarts, unreadyRestarts } from "../../../node/api/failover/failover-problems.ts";
import type { Failover } from "../../../node/api/failover/failovers.ts";
import { takeoverFamilies } from "../../../node/api/metrics/failover-metrics.ts";
import { TriedCopies } from "../../../node/api/trials/tried-copies.ts";
import type { DomainRow, Restart } from "../../../node/contract/api.ts";
import { domainRecord } from "../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../storage/metadata/memory-metadata.ts";

const GIB = 2 ** 30;

function row(name: string, restart: Partial<Restart>): DomainRow {
  const voters = ["alpha", "beta", "gamma"].map((host) => ({ host, hostName: host, answers: true }));
  return {
    id: name,
    name,
    state: "running",
    host: "alpha",
    hostName: "alpha",
    generation: 1,
    memoryBytes: 2 * GIB,
    vbds: [],
    replicas: [],
    seenBy: "alpha",
    ageSeconds: 0,
    restart: {
      state: "ready",
      says: "so it is",
      voters,
      patience: 1,
      term: 1,
      takesOver: "beta",
      ...restart,
    },
  };
}

it("the host that would take over needs memory for all domains at once", () => {
  const domains = ["web", "db"].map((name) => row(name, { freeMemoryBytes: 3 * GIB }));
  expect(unreadyRestarts({ domains: domains.slice(1) })).toEqual([]);
  expect(unreadyRestarts({ domains })).toMatchObject([
    { code: "RESTART_NO_ROOM", host: "beta", domains: ["web", "db"] },
  ]);
});

it("with five voters, one more loss suspends the domain only when two are silent", () => {
  const saysWith = (silent: number): string | undefined => {
    const voters = ["a", "b", "c", "d", "e"].map((host, index) => ({
      host,
      hostName: host,
      answers: index >= silent,
    }));
    return unreadyRestarts({ domains: [row("web", { voters })] })[0]?.says;
  };
  expect([0, 1, 2].map(saysWith)).toEqual([
    undefined,
    "4 of 5 voters of web answer",
    "3 of 5 voters of web answer, so the loss of one more suspends the VM",
  ]);
});

it("the remedy for a silent voter does not wait for a revoked host", () => {
  const voters = ["a", "b", "c"].map((host) => ({ host, hostName: host, answers: host !== "c" }));
  const remedyIf = (state: "dead" | "revoked") =>
    unreadyRestarts({ domains: [row("web", { voters })], members: [{ host: "c", state }] })[0]?.remedy;
  expect(remedyIf("dead")).toContain("bring c up");
  expect(remedyIf("revoked")).toMatch(/^a revoked host.*--witness HOST.*sojourn end failover web/);
});

it("only a domain that will not run by itself is urgent", () => {
  const states = [
    "ready",
    "no-copy",
    "stopped",
    "cut-off",
    "electing",
    "restarting",
    "waits",
    "gave-up",
  ] as const;
  const domains = states.map((state) => row(state, { state }));
  expect(stuckRestarts({ domains }).map(({ domain }) => domain)).toEqual(["cut-off", "waits", "gave-up"]);
  expect(unreadyRestarts({ domains })).toMatchObject([{ domain: "no-copy", isUrgent: false }]);
});

it("the metrics have the memory that a host lacks, the untried copies, and other hosts' domains that wait", async () => {
  const metadata = new MemoryMetadata();
  for (const [id, hypervisor] of Object.entries({ web: "qemu", db: "xen" }))
    await metadata.domains.put(domainRecord({ id, name: id, owner: "alpha", hypervisor }), { sync: false });
  const guard = { voters: ["alpha", "beta", "gamma"], patience: 1 };
  const claim = { guard, owner: "gamma", copies: ["beta"], wish: "on" };
  const silentMs: Record<string, number | undefined> = { lost: 120_000, restored: 120_000, heard: undefined };
  const deps = {
    self: "alpha",
    hostName: "alpha",
    metadata,
    membership: { statusOf: () => "dead" },
    peers: { views: () => [], nameOf: (host: string) => host },
    placements: { view: (id: string) => (id === "restored" ? undefined : { claim: { name: `${id}-shop` } }) },
    failover: {
      domains: Object.keys(silentMs),
      look: (id: string) => ({
        role: "watcher",
        claim,
        promises: new Map(),
        silentMs: silentMs[id],
        freeInMs: 0,
      }),
    },
  } as unknown as ApiDeps;
  const domains = ["web", "db"].map((name) => row(name, { freeMemoryBytes: 3 * GIB }));
  const families = await takeoverFamilies(deps, {
    domains,
    tried: new TriedCopies(deps),
    failovers: { open: async () => [{ domain: domains[1]!.id } as Failover] },
  });
  expect(Object.fromEntries(families.map(({ name, samples }) => [name, samples]))).toEqual({
    sojourn_restart_unacknowledged: [{ labels: { domain: "db" }, value: 1 }],
    sojourn_restart_memory_lacks_bytes: [{ labels: { host: "beta" }, value: GIB }],
    sojourn_restart_copy_untried: ["web", "db"].map((domain) => ({
      labels: { domain, host: "beta" },
      value: 1,
    })),
    sojourn_restart_waits: [{ labels: { domain: "lost-shop" }, value: 1 }],
  });
});
