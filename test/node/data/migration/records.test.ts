import { expect, it } from "vitest";
import { Records } from "../../../../node/data/migration/records.ts";
import type { SourceRecord } from "../../../../protocol/source.ts";
import { MemoryMetadata } from "../../../storage/metadata/memory-metadata.ts";

const HANDOVER: SourceRecord = { phase: "handed-over", migration: "m", destination: "host-b", generation: 1 };

/**
 * Makes the records of a migration. Each record is made from the present value of `state`, which the tests change. In
 * a real migration, the sets of blocks change in the same way.
 */
function recordsOf(state: { domain: string }) {
  const metadata = new MemoryMetadata();
  const records = new Records<SourceRecord>({ hostName: "alpha", metadata }, async (record) => {
    return { journal: { role: "source", domain: state.domain, record } };
  });
  return { metadata, records };
}

it("a migration's record that was prepared early is written as it was at that time", async () => {
  const state = { domain: "first" };
  const { metadata, records } = recordsOf(state);
  records.expect(HANDOVER);
  state.domain = "second";
  await records.persist(HANDOVER);
  expect(await metadata.journal.get("m")).toMatchObject({ domain: "first", record: HANDOVER });
});

it("a migration's record that was prepared and then dropped is made again from the present state", async () => {
  const state = { domain: "first" };
  const { metadata, records } = recordsOf(state);
  records.expect(HANDOVER);
  records.forget();
  state.domain = "second";
  await records.persist(HANDOVER);
  expect(await metadata.journal.get("m")).toMatchObject({ domain: "second" });
});

it("another record of a migration can be written first, and the prepared one is then made again", async () => {
  const state = { domain: "first" };
  const { metadata, records } = recordsOf(state);
  records.expect(HANDOVER);
  const aborted: SourceRecord = { ...HANDOVER, phase: "begun" };
  await records.persist(aborted);
  expect(await metadata.journal.get("m")).toMatchObject({ record: aborted });
  state.domain = "second";
  await records.persist(HANDOVER);
  expect(await metadata.journal.get("m")).toMatchObject({ domain: "second", record: HANDOVER });
});
