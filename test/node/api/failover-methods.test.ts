/** Tests which host `protect --failover` chooses for the copy, and what it then says. */

import { expect, test } from "vitest";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { rowOf } from "../../../node/api/domains/domain-rows.ts";
import { failoverHandlers } from "../../../node/api/failover/failover-methods.ts";
import { withRestart } from "../../../node/api/failover/failover-rows.ts";
import { MigrationBook } from "../../../node/api/migrations/migration-book.ts";
import { formatRestarting } from "../../../node/cli/failover.ts";
import type { Protection, Restarting } from "../../../node/contract/api.ts";
import type { FailoverRequest } from "../../../node/control/failover/failover-changes.ts";
import { domainRecord } from "../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../storage/metadata/memory-metadata.ts";
import { NO_LABELS } from "../control/labels/no-labels.ts";

const GIB = 2 ** 30;
const WEB = domainRecord({ id: "web", name: "web", owner: "alpha", memoryBytes: 2 * GIB });

/** Returns alpha, which has `web`. `free` has the free GiB of memory of each other host; the first has most disk space. */
async function alphaWith(free: Record<string, number>, copies: string[] = []): Promise<ApiDeps> {
  const hosts = Object.keys(free);
  const fitness = new Map(hosts.map((host) => [host, { freeMemoryBytes: free[host]! * GIB }]));
  const metadata = new MemoryMetadata();
  await metadata.domains.put(WEB, { sync: false });
  let guard: FailoverRequest = { voters: [], patience: 1 };
  return {
    self: "alpha",
    hostName: "alpha",
    metadata,
    migrations: new MigrationBook(() => 0),
    peers: { views: () => hosts.map((host) => ({ host, hostName: host })), nameOf: (host: string) => host },
    placements: { view: () => undefined, laterStay: () => undefined },
    networks: { all: () => [] },
    membership: { active: () => hosts, view: (host: string) => ({ freeBytes: 100 - hosts.indexOf(host) }) },
    data: () => ({
      replication: {
        protect: async (_: string, { host }: { host: string }) => void copies.push(host),
        failoverBegun: async () => {},
      },
      status: { reportAll: async () => [{ hypervisorState: "running", lacking: [] }] },
    }),
    failover: {
      fitness: async (host: string) => fitness.get(host) ?? {},
      whyNoVoter: async () => undefined,
      begin: async (_: string, wish: FailoverRequest) => void (guard = wish),
      look: () => ({
        role: "holder",
        answering: guard.voters,
        leaseMs: 12_000,
        fitness,
        promises: new Map(),
        fastClocks: [],
        claim: { guard, owner: "alpha", copies, since: 1, term: 1, wish: "on" },
      }),
    },
    reach: { wayTo: () => undefined },
    labels: NO_LABELS,
  } as unknown as ApiDeps;
}

async function guardWeb(alpha: ApiDeps): Promise<Restarting> {
  const caller = { kind: "user", name: "anna" } as const;
  const call = { emit: () => undefined, signal: new AbortController().signal, caller };
  return failoverHandlers(alpha, rowOf).guard({ domain: "web" }, call);
}

test.each([
  [{ beta: 2, gamma: 8 }, "beta"],
  [{ beta: 1, gamma: 8 }, "gamma"],
  [{ beta: 1, gamma: 1 }, "beta"],
])("with %j GiB of memory free, the copy of a domain with 2 GiB goes to %s", async (free, chosen) => {
  const copies: string[] = [];
  await guardWeb(await alphaWith(free, copies));
  expect(copies).toEqual([chosen]);
});

test("`protect --failover` says so if no host has enough memory", async () => {
  expect(formatRestarting(await guardWeb(await alphaWith({ beta: 1, gamma: 1 })))).toContain(
    "no host could take over now: beta has 1GiB of memory free, and the VM needs 2GiB; stop a VM on beta",
  );
});

test.each([
  [{ beta: 2, gamma: 2 }, "ready", "beta"],
  [{ beta: 1, gamma: 2 }, "ready", "gamma"],
  [{ beta: 1, gamma: 1 }, "no-copy", undefined],
])("with points on hosts that have %j GiB of memory free, the state is %s", async (free, ...expected) => {
  const copies = Object.keys(free);
  const protection = copies.map((host) => ({ host, point: { name: "1.1", ageSeconds: 5 } }) as Protection);
  const { restart } = withRestart(await alphaWith(free, copies), { ...WEB, state: "running", protection });
  expect([restart?.state, restart?.takesOver]).toEqual(expected);
});

test.each([{}, { beta: 8 }])(
  "`protect --failover` is refused if the other hosts are only %j, and makes no copy",
  async (free) => {
    const copies: string[] = [];
    await expect(guardWeb(await alphaWith(free, copies))).rejects.toMatchObject({
      code: "RESTART_REFUSED",
      message: expect.stringContaining("that takes three hosts"),
    });
    expect(copies).toEqual([]);
  },
);
