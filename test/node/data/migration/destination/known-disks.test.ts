import { expect, it } from "vitest";
import { disksKnownTo } from "../../../../../node/data/migration/destination/known-disks.ts";
import { type Metadata, StoredMetadata } from "../../../../../storage/metadata/metadata.ts";
import { MemoryStore } from "../../../../storage/metadata/memory-metadata.ts";

const NOW = { updatedAt: 1 };

/**
 * Makes the records of host B after it has handed a domain over to `to`. B still has a copy that is complete up to
 * `generation` (the domain's stay on B).
 */
async function handedOver(
  metadata: Metadata,
  id: string,
  {
    to,
    generation = 2,
    kind = "handover" as const,
  }: { to: string; generation?: number; kind?: "handover" | "adopted" },
) {
  const vbds = [{ name: "root", sizeBytes: 4096 }];
  const domain = { id, name: id, hypervisor: "wasm", memoryBytes: 1, config: "", vbds, createdAt: 0 };
  await metadata.journal.commit({
    domain: { ...domain, generation: generation + 1, owner: to, state: "gone" },
    vbds: [{ domain: id, name: "root", path: `/disks/${id}`, sizeBytes: 4096, exportToken: "t" }],
    replicas: [{ domain: id, host: "B", generation, ...NOW, state: "whole" }],
  });
  const certificate = {
    kind,
    domain: id,
    generation: generation + 1,
    from: "B",
    to,
    previous: "none",
    digest: "unknown",
    timeMs: 0,
    word: "",
  };
  await metadata.custody.put([{ certificate }], { sync: true });
}

it("a source can find its blocks only on templates, and on disks that were handed over to it", async () => {
  const metadata = new StoredMetadata(new MemoryStore());
  await handedOver(metadata, "theirs", { to: "A" });
  await handedOver(metadata, "anothers", { to: "C" });
  await handedOver(metadata, "adopted", { to: "A", kind: "adopted" });
  const parts = { self: "B", metadata, templates: ["/templates/debian"] };
  expect(await disksKnownTo("A", parts)).toEqual(["/templates/debian", "/disks/theirs"]);
  // Now the domain has been on this host again. So the disk here has data that A does not know.
  await metadata.journal.commit({
    replicas: [{ domain: "theirs", host: "B", generation: 4, ...NOW, state: "whole" }],
  });
  expect(await disksKnownTo("A", parts)).toEqual(["/templates/debian"]);
});
