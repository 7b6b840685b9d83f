import { expect, test } from "vitest";
import { type PurgeDeps, purge } from "../../../node/api/domains/purge.ts";
import { Recovery } from "../../../node/control/recovery/recovery.ts";
import type { RecoveryDeps } from "../../../node/control/recovery/recovery-deps.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { MemoryMetadata } from "../../storage/metadata/memory-metadata.ts";

const RECORD: DomainRecord = {
  id: "d",
  name: "web",
  hypervisor: "wasm",
  memoryBytes: 1,
  config: "{}",
  vbds: [],
  generation: 4,
  owner: "self",
  state: "stopped",
  createdAt: 0,
};

/**
 * Prepares a purge of `record`, that is, the deletion of what a host keeps of this domain. Returns `purged`, the list
 * of what was really deleted.
 */
async function stage(record: DomainRecord, deps: Partial<PurgeDeps>) {
  const metadata = new MemoryMetadata();
  await metadata.domains.put(record, { sync: true });
  const purged: string[] = [];
  const all = {
    self: "self",
    metadata,
    peers: { nameOf: (host: string) => host },
    membership: { statusOf: () => "alive", isMember: () => true },
    placements: { view: () => undefined },
    recovery: { unfenced: async () => undefined },
    failover: { end: async () => undefined },
    data: () => ({
      domains: {
        purge: async (id: string) => {
          purged.push(id);
          return [];
        },
      },
    }),
    ...deps,
  } as unknown as PurgeDeps;
  return { purged, purge: (onlyCopy: boolean) => purge(all, { domain: "web", onlyCopy }) };
}

test("a replica is purged without `--only-copy` only while the host of its domain is alive", async () => {
  const replica: DomainRecord = { ...RECORD, owner: "beta", state: "away" };
  const placements = {
    view: () => ({ claim: { host: "beta", hostName: "beta", replicas: [] }, others: [] }),
  };
  const sure = await stage(replica, { placements } as never);
  await sure.purge(false);
  expect(sure.purged).toEqual(["d"]);
  for (const doubt of [{ placements, membership: { statusOf: () => "dead", isMember: () => true } }, {}]) {
    const unsure = await stage(replica, doubt as never);
    await expect(unsure.purge(false)).rejects.toMatchObject({ code: "PURGE_REFUSED" });
    expect(unsure.purged).toEqual([]);
    await unsure.purge(true);
    expect(unsure.purged).toEqual(["d"]);
  }
});

test("a domain is not purged while a host that it was adopted from may still run it", async () => {
  const certificate = { kind: "adopted", from: "gamma", to: "self", generation: 4 };
  const claims: [answer: { owner: string } | "silent", stray: string | undefined][] = [
    ["silent", "gamma"],
    [{ owner: "gamma" }, "gamma"],
    [{ owner: "self" }, undefined],
  ];
  for (const [claim, stray] of claims) {
    const recovery = new Recovery({
      self: "self",
      isMember: () => true,
      nameOf: (host: string) => host,
      log: { info() {} },
      custody: { chain: async () => [{ certificate }] },
      asker: {
        custody: async () => {
          if (claim === "silent") throw new Error("no answer");
          return { testimony: { claim } };
        },
      },
    } as unknown as RecoveryDeps);
    const { purged, purge } = await stage(RECORD, { recovery });
    if (stray === undefined) await purge(true);
    else {
      await expect(purge(true)).rejects.toMatchObject({
        code: "PURGE_REFUSED",
        message: expect.stringContaining(stray),
      });
    }
    expect(purged).toEqual(stray === undefined ? ["d"] : []);
  }
});
