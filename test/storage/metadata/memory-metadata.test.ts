import { expect, test } from "vitest";
import { metadataContract } from "../../contract/metadata.contract.ts";
import { domainRecord, placementRecord, sourceEntry } from "../../contract/metadata-records.ts";
import { CountingStore } from "../blocks/counting-store.ts";
import { MemoryMetadata } from "./memory-metadata.ts";

metadataContract("MemoryMetadata", async () => new MemoryMetadata());

test("a crash of the memory metadata keeps a synced write and all writes before it, and loses later ones", async () => {
  const before = new MemoryMetadata();
  await before.placements.put(placementRecord({ domain: "early" }), { sync: false });
  await before.journal.put(sourceEntry("m"));
  await before.placements.put(placementRecord({ domain: "late" }), { sync: false });
  const after = before.afterCrash();
  expect((await after.placements.list()).map(({ domain }) => domain)).toEqual(["early"]);
  expect(await after.journal.get("m")).toEqual(sourceEntry("m"));
});

test("in the memory metadata, a synced write survives a crash and an unsynced one does not", async () => {
  const metadata = new MemoryMetadata();
  await metadata.domains.put(domainRecord({ generation: 1 }), { sync: true });
  await metadata.domains.put(domainRecord({ generation: 2 }), { sync: false });
  expect(await metadata.domains.get(domainRecord().id)).toMatchObject({ generation: 2 });
  expect(await metadata.afterCrash().domains.get(domainRecord().id)).toMatchObject({ generation: 1 });
});

test("a domain that an earlier run has stored is found by its name", async () => {
  const before = new MemoryMetadata();
  await before.domains.put(domainRecord({ id: "1", name: "web" }), { sync: true });
  const { domains } = before.afterCrash();
  await domains.put(domainRecord({ id: "2", name: "db" }), { sync: false });
  expect([await domains.find("web"), await domains.find("db")]).toMatchObject([{ id: "1" }, { id: "2" }]);
});

test("closing the memory metadata loses no write", async () => {
  const metadata = new MemoryMetadata();
  await metadata.placements.put(placementRecord(), { sync: false });
  await metadata.close();
  expect(await metadata.afterCrash().placements.list()).toEqual([placementRecord()]);
});

test("the domains, vbds and copies of a host are read again only where they were written", async () => {
  const store = new CountingStore();
  const metadata = new MemoryMetadata(store);
  const listAll = () =>
    Promise.all([metadata.domains.list(), metadata.vbds.list(), metadata.replicas.list()]);
  await listAll();
  await listAll();
  expect(store.reads).toBe(3);
  await metadata.domains.put(domainRecord(), { sync: false });
  store.reads = 0;
  expect(await listAll()).toEqual([[domainRecord()], [], []]);
  expect(store.reads).toBe(1);
});
