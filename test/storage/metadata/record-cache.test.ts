import { expect, test } from "vitest";
import { keyOf } from "../../../storage/metadata/keyspaces.ts";
import { WrittenKeys } from "../../../storage/metadata/written-keys.ts";
import { domainRecord } from "../../contract/metadata-records.ts";
import * as fc from "../../properties.ts";
import { CountingStore } from "../blocks/counting-store.ts";
import { MemoryMetadata, MemoryStore } from "./memory-metadata.ts";

const LAZY = { sync: false };

test("after any changes, the cached list and its indexes equal those of a fresh start", async () => {
  const letter = fc.constantFrom("a", "b", "c");
  const change = fc.record({ id: letter, name: fc.option(letter), owner: letter, isRead: fc.boolean() });
  const read = ({ domains }: MemoryMetadata) =>
    Promise.all([domains.list(), domains.named("a"), domains.countOwnedBy("b"), domains.ofLineage("c")]);
  await fc.assert(
    fc.asyncProperty(fc.array(change, { minLength: 10 }), async (changes) => {
      const store = new MemoryStore();
      const metadata = new MemoryMetadata(store);
      for (const [index, { id, name, owner, isRead }] of changes.entries()) {
        if (name === null) await metadata.domains.remove(id, LAZY);
        else await metadata.domains.put(domainRecord({ id, name, owner, generation: index + 1 }), LAZY);
        expect((await metadata.domains.get(id))?.name).toBe(name ?? undefined);
        if (isRead) expect(await read(metadata)).toEqual(await read(new MemoryMetadata(store)));
      }
    }),
  );
});

test("one change among 1000 VMs makes the cache read one record", async () => {
  const store = new CountingStore();
  const { domains } = new MemoryMetadata(store);
  for (let number = 0; number < 1000; number++)
    await domains.put(domainRecord({ id: `d${number}`, owner: "alpha" }), LAZY);
  await domains.list();
  await domains.remove("d7", LAZY);
  Object.assign(store, { reads: 0, scanned: 0 });
  expect(await domains.countOwnedBy("alpha")).toBe(999);
  expect(await domains.list()).toHaveLength(999);
  expect(await domains.get("of another host")).toBeUndefined();
  expect(store).toMatchObject({ reads: 1, scanned: 0 });
});

test("a damaged record is reported each time, in place of its cached predecessor", async () => {
  const store = new MemoryStore();
  const { domains } = new MemoryMetadata(store);
  await domains.put(domainRecord({ id: "web" }), LAZY);
  await domains.list();
  await store.write([{ type: "put", key: keyOf("domain", "web"), value: new Uint8Array(9) }], LAZY);
  await expect(domains.list()).rejects.toMatchObject({ code: "METADATA_RECORD_INVALID" });
  await expect(domains.list()).rejects.toMatchObject({ code: "METADATA_RECORD_INVALID" });
});

test("a key is read again throughout its write, and once afterwards", () => {
  const written = new WrittenKeys();
  const end = written.begin([{ key: "01/web" }, { key: "02/web" }]);
  const { take: keys, has } = written.follow("01/");
  expect([has("01/web"), has("01/db")]).toEqual([true, false]);
  expect([keys(), keys()]).toEqual([["01/web"], ["01/web"]]);
  end();
  expect([keys(), keys()]).toEqual([["01/web"], []]);
});
