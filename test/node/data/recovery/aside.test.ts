/**
 * Tests a host that gives up a domain that another host has taken over. It changes its journal in a single step. If
 * it crashes at any point, the domain must not run here again.
 */

import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, expect, test } from "vitest";
import { hostPaths } from "../../../../node/config/host-paths.ts";
import type { HostDomains } from "../../../../node/data/domains/host-domains.ts";
import { setAside } from "../../../../node/data/recovery/aside.ts";
import { systemClock } from "../../../../node/system/clock.ts";
import type { DomainRecord, HistoryRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import { domainRecord } from "../../../contract/metadata-records.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";
import { withGate } from "../domains/disks/gate/lone-gate.ts";

let folder: string;
beforeEach(async () => {
  folder = await mkdtemp(join(tmpdir(), "sj-aside-"));
});
afterEach(() => rm(folder, { recursive: true, force: true }));

async function domainsWith(metadata: MemoryMetadata, vbd: VbdRecord): Promise<HostDomains> {
  const { gate } = withGate({ self: "A", metadata, paths: hostPaths(folder) }).domains.vbds;
  await gate.accept([vbd]);
  return { hypervisor: () => ({}), vbds: { gate, vbdsOf: async () => [vbd] } } as unknown as HostDomains;
}

test("a domain that is given up loses its unfinished migrations in the same commit", async () => {
  const metadata = new MemoryMetadata();
  const known: DomainRecord = {
    id: "d",
    name: "web",
    hypervisor: "wasm",
    memoryBytes: 1,
    config: "{}",
    createdAt: 0,
    vbds: [{ name: "root", sizeBytes: 4096 }],
    generation: 2,
    owner: "A",
    state: "running",
  };
  const path = join(folder, "root.raw");
  await writeFile(path, "what it wrote");
  const vbd: VbdRecord = { domain: "d", name: "root", path, sizeBytes: 4096, exportToken: "t" };
  const attempt = { phase: "begun", migration: "m1", destination: "C", generation: 2 } as const;
  await metadata.journal.commit({ domain: known, vbds: [vbd] });
  await metadata.journal.put({ role: "source", domain: "d", record: attempt });
  await metadata.journal.put({ role: "source", domain: "other", record: { ...attempt, migration: "m2" } });

  // Act as if the host had died right after it changed its journal.
  const { journal } = metadata;
  const once = { list: () => journal.list(), commit: journal.commit.bind(journal) };
  const domain: DomainRecord = { ...known, owner: "B", generation: 3, state: "away" };
  const parts = {
    self: "A",
    paths: hostPaths(folder),
    clock: systemClock,
    metadata: Object.assign(Object.create(metadata), { journal: once }) as MemoryMetadata,
    domains: await domainsWith(metadata, vbd),
  };
  const history = { migration: "fenced-3", domain: "d", from: "A", to: "B", generation: 2 };
  await setAside(parts, known, {
    domain,
    history: () => ({ ...history, startedAt: 1, endedAt: 1, outcome: "fenced", figures: "{}" }),
  });
  expect(await metadata.domains.get("d")).toMatchObject({ owner: "B", generation: 3 });
  expect((await journal.list()).map(({ record }) => record.migration)).toEqual(["m2"]);
});

test("after a crash between moving a domain's files and writing its records, the files are found again", async () => {
  const metadata = new MemoryMetadata();
  const known = domainRecord({ id: "d", owner: "A", generation: 2 });
  const path = join(folder, "root.raw");
  await writeFile(path, "what it wrote");
  const vbd: VbdRecord = { domain: "d", name: "root", path, sizeBytes: 4096, exportToken: "t" };
  const cut = { commit: () => Promise.reject(new Error("the host lost power")), list: async () => [] };
  const domains = await domainsWith(metadata, vbd);
  const partsWith = (journal: object) => ({
    self: "A",
    paths: hostPaths(folder),
    clock: systemClock,
    metadata: Object.assign(Object.create(metadata), { journal }) as MemoryMetadata,
    domains,
  });
  const facts = { migration: "fenced-3", domain: "d", from: "A", to: "B", generation: 2, outcome: "fenced" };
  const changes = {
    domain: { ...known, owner: "B", generation: 3, state: "away" } as const,
    history: (): HistoryRecord => ({ ...facts, startedAt: 1, endedAt: 1, figures: "{}" }),
  };
  await expect(setAside(partsWith(cut), known, changes)).rejects.toThrow("lost power");
  const [file] = await setAside(partsWith(metadata.journal), known, changes);
  expect(await readFile(file!, "utf8")).toBe("what it wrote");
});
