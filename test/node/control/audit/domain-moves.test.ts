import { expect, test } from "vitest";
import type { AuditEntry } from "../../../../node/contract/api.ts";
import { DomainMoves } from "../../../../node/control/audit/domain-moves.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { domainRecord, historyRecord, replicaRecord } from "../../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";

const SYNC = { sync: true };
const web = domainRecord({ id: "d", generation: 3, owner: "alpha" });

/**
 * Makes alpha's database and its audit log, and the object under test, which writes the moves of domains to this log.
 * `asked` lists the domains whose move was requested by a user of alpha.
 */
function stage(metadata = new MemoryMetadata(), entries: AuditEntry[] = [], asked: string[] = []) {
  const moves = new DomainMoves({
    self: "alpha",
    hostName: "alpha",
    metadata,
    nameOf: (host: string) => host,
    audit: {
      add: (entry: AuditEntry) => void entries.push(entry),
      search: async (change, look) => void entries.filter((entry) => entry.change === change).some(look),
    },
    isAskedFor: (domain) => asked.includes(domain),
  });
  return { metadata, entries, moves, asked };
}

/** Writes the records that a migration from beta leaves when the domain runs here. */
async function arrive(metadata: MemoryMetadata, record: DomainRecord): Promise<void> {
  const { id, name, hypervisor, memoryBytes, config, vbds, generation } = record;
  const domain = { id, name, hypervisor, memoryBytes, config, vbds: [...vbds] };
  await metadata.journal.commit({
    journal: {
      role: "destination",
      domain: id,
      record: { phase: "owner", migration: "m", source: "beta", domain, generation: generation - 1 },
    },
    domain: record,
    replicas: [replicaRecord({ domain: id, host: "beta", generation: generation - 1 })],
  });
}

test("the audit log records a domain that another host brings, once, even if the daemon ends just then", async () => {
  const { metadata, entries, moves } = stage();
  await moves.load();
  await arrive(metadata, web);
  const entry = {
    caller: { kind: "host", host: "beta", name: "beta" },
    from: "beta",
    change: "migrate",
    domain: "web",
    domainId: "d",
    parameters: { to: "alpha", generation: 3 },
    result: "done",
  };
  const next = stage(metadata, []);
  await next.moves.load();
  await next.moves.findMissing();
  expect(next.entries).toMatchObject([entry]);
  await Promise.all([moves.changed("d"), moves.changed("d")]);
  expect(entries).toMatchObject([entry]);
  const last = stage(metadata, entries).moves;
  await last.load();
  await last.findMissing();
  expect(entries).toHaveLength(1);
});

test("the audit log gets no second entry for a migration or an adoption that a user of this host requested", async () => {
  const { metadata, entries, moves, asked } = stage();
  await moves.load();
  await metadata.domains.put(domainRecord({ id: "new", owner: "alpha" }), SYNC);
  await moves.changed("new");
  asked.push("d");
  await arrive(metadata, web);
  await moves.changed("d");
  const certificate = { kind: "adopted", domain: "e", generation: 3, from: "beta", to: "alpha" } as const;
  const rest = { previous: "0", digest: "0", timeMs: 1, word: "beta burnt down" };
  await metadata.custody.put([{ certificate: { ...certificate, ...rest } }], SYNC);
  await arrive(metadata, { ...web, id: "e" });
  await moves.changed("e");
  expect(entries).toEqual([]);
});

test("a move that a user of this host requested has one line in the audit log, also after the daemon's restart", async () => {
  const { metadata } = stage();
  await arrive(metadata, web);
  const requested = (at: number, more: Partial<AuditEntry>): AuditEntry => ({
    at: new Date(at).toISOString(),
    caller: { kind: "user", name: "anna" },
    from: "local",
    change: "migrate",
    domain: "web",
    parameters: { to: "alpha" },
    result: "done",
    ...more,
  });
  const load = async (entries: AuditEntry[]): Promise<number> => {
    const { moves } = stage(metadata, entries);
    await moves.load();
    await moves.findMissing();
    return entries.length;
  };
  // Everything was prepared for the arrival at 5 ms after 1970.
  expect(await load([requested(0, { domainId: "d", durationMs: 9 })])).toBe(1);
  expect(await load([requested(0, { result: "unknown" })])).toBe(1);
  // An earlier command has brought the domain here before.
  expect(await load([requested(0, { domainId: "d", durationMs: 3 })])).toBe(2);
});

test("the audit log records a domain that another host has adopted, and not one that a user has moved away", async () => {
  const { metadata, entries, moves } = stage();
  for (const id of ["d", "e"]) await metadata.domains.put({ ...web, id }, SYNC);
  await moves.load();
  for (const id of ["d", "e"]) {
    await metadata.domains.put({ ...web, id, owner: "beta", generation: 4, state: "away" }, SYNC);
  }
  await metadata.history.add(historyRecord({ domain: "d", outcome: "fenced" }), SYNC);
  await metadata.history.add(historyRecord({ domain: "e", outcome: "completed" }), SYNC);
  for (const id of ["d", "e"]) await moves.changed(id);
  expect(entries).toMatchObject([
    {
      caller: { host: "beta" },
      change: "recover",
      domainId: "d",
      parameters: { adopt: true, generation: 4 },
    },
  ]);
});
