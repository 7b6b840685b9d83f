import { expect, test } from "vitest";
import type { ApiDeps } from "../../../node/api/deps.ts";
import { domainRows } from "../../../node/api/domains/domain-rows.ts";
import { MigrationBook } from "../../../node/api/migrations/migration-book.ts";
import { domainRecord } from "../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../storage/metadata/memory-metadata.ts";
import { NO_LABELS } from "../control/labels/no-labels.ts";
import { progress } from "./samples.ts";

/**
 * Prepares alpha, which sees two domains on beta: `web`, of which alpha keeps a copy, and `db`, of which it has
 * nothing.
 */
async function stage(published: object = {}, status = "alive") {
  const metadata = new MemoryMetadata();
  await metadata.domains.put(domainRecord({ id: "web", owner: "beta", state: "away" }), { sync: true });
  const claims = ["web", "db"].map((domain) => ({
    claim: {
      domain,
      name: domain,
      host: "beta",
      hostName: "beta",
      generation: 1,
      state: "running",
      memoryBytes: 0,
      vbds: [],
      replicas: [],
      timeMs: 0,
      ...published,
    },
    others: [],
  }));
  const migrations = new MigrationBook(() => 0);
  const deps = {
    self: "alpha",
    hostName: "alpha",
    metadata,
    migrations,
    peers: { nameOf: (host: string) => host, isMember: () => true },
    placements: {
      views: () => claims,
      view: (id: string) => claims.find(({ claim }) => claim.domain === id),
    },
    membership: { statusOf: () => status, isMember: () => true, heardAtMs: () => 0, isTwice: () => false },
    data: () => ({
      status: {
        reportAll: async (asked: readonly unknown[]) =>
          asked.map(() => ({ hypervisorState: "shutoff", lacking: [] })),
      },
    }),
    failover: { look: () => undefined },
    labels: NO_LABELS,
  } as unknown as ApiDeps;
  const moving = async () =>
    (await domainRows(deps)).flatMap(({ name, migration }) => (migration === undefined ? [] : [name]));
  return { migrations, moving, deps };
}

test("the domain list shows a migration between two other hosts, if this host started it, until it ends", async () => {
  const { migrations, moving } = await stage();
  migrations.note("web", { ...progress, fromName: "beta", toName: "gamma" });
  migrations.note("db", { ...progress, migration: "m-2", fromName: "beta", toName: "gamma" });
  expect(await moving()).toEqual(["web", "db"]);
  migrations.failed("web", { code: "COMMAND_UNANSWERED", message: "", exitCode: 4 });
  migrations.failed("db", { code: "MIGRATION_FAILED", message: "", exitCode: 1 });
  expect(await moving()).toEqual([]);
});

test("the domain list shows no migration of a domain that has left this host, even if no end was reported", async () => {
  const { migrations, moving } = await stage();
  migrations.note("web", { ...progress, fromName: "alpha", toName: "beta" });
  expect(await moving()).toEqual([]);
});

test("a former host lists the name, memory and disks that the domain has now", async () => {
  const now = { name: "shop", memoryBytes: 1 << 30, vbds: [{ name: "data", sizeBytes: 1 << 20 }] };
  const { deps } = await stage({ ...now, generation: 9 });
  expect((await domainRows(deps))[0]).toMatchObject({ id: "web", ...now });
});

test("the list says in which state a silent host has left a domain", async () => {
  const { deps } = await stage({ state: "stopped", generation: 9 }, "dead");
  const off = { state: "unknown", lastState: "shutoff" };
  expect(await domainRows(deps)).toMatchObject([off, off]);
});

test("the list tells a replica from what a migration has left behind", async () => {
  const replicas = [
    { host: "gamma", generation: 9, atMs: 0 },
    { host: "delta", generation: 8, atMs: 0, dirtyBlocks: 5 },
    { host: "epsilon", generation: 8, atMs: 0 },
  ];
  const { deps } = await stage({ generation: 9, replicas });
  expect((await domainRows(deps))[1]!.replicas.map(({ kind }) => kind)).toEqual([
    "replica",
    "left-over",
    undefined,
  ]);
});
