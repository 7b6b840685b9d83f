import { expect, test } from "vitest";
import { keyOf } from "../../../storage/metadata/keyspaces.ts";
import { datedReplicas } from "../../../storage/metadata/known-copies.ts";
import { StoredMetadata } from "../../../storage/metadata/metadata.ts";
import { MemoryStore } from "./memory-metadata.ts";

const SYNC = { sync: true };

test("a replica is no newer than the end of its generation, if a readable certificate has that time", async () => {
  const store = new MemoryStore();
  const metadata = new StoredMetadata(store);
  for (const [host, generation, updatedAt] of [
    ["alpha", 1, 9000],
    ["beta", 2, 1500],
    ["delta", 3, 9000],
    ["gamma", 4, 9000],
  ] as const)
    await metadata.replicas.put({ domain: "d", host, generation, updatedAt }, SYNC);
  const common = { kind: "handover", domain: "d", from: "a", to: "b", previous: "0", digest: "0" } as const;
  for (const generation of [2, 3])
    await metadata.custody.put(
      [{ certificate: { ...common, generation, timeMs: 1000 * generation, word: "" } }],
      SYNC,
    );
  await store.write([{ type: "put", key: keyOf("custody", "d", 4), value: Buffer.from("damaged") }], SYNC);
  const dated = await datedReplicas(metadata, "d");
  expect(dated.map(({ updatedAt }) => updatedAt)).toEqual([2000, 1500, 9000, 9000]);
});
