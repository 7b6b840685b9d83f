/**
 * Builds the commits of a migration's source: each journal record with the metadata changes that must become durable
 * together with it.
 */

import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import type { SourceContext, SourceRecord } from "../../../../protocol/source.ts";
import { isOffState } from "../../../../protocol/travelling-state.ts";
import type { Commit, RecordCommit } from "../../../../storage/metadata/migration-journal.ts";
import type { DomainRecord } from "../../../../storage/metadata/records.ts";
import { closeGeneration, storedEntries } from "../../domains/disks/stored-log.ts";

export type SourceFacts = {
  self: string;
  nowMs: number;
  domain: DomainRecord;
  context: SourceContext;
  /**
   * The blocks that the VM wrote during its time on this host (its generation), which ends with this migration.
   * Undefined until its disks accept no more writes.
   */
  written: readonly BlockBitmap[] | undefined;
};

export function sourceCommit(record: SourceRecord, facts: SourceFacts): RecordCommit {
  const { domain, context } = facts;
  const journal = { role: "source", domain: domain.id, record } as const;
  if (record.phase !== "handed-over") return { journal };
  // The owner, the replica's label and the journal change together: a crash must not separate them.
  return { journal, ...handedOver(record, facts, context) };
}

function handedOver(
  { destination, generation }: Extract<SourceRecord, { phase: "handed-over" }>,
  { self, nowMs, domain, written }: SourceFacts,
  { log, replicas }: SourceContext,
): Commit {
  const generations = [...replicas.map((note) => note.generation), generation];
  return {
    domain: {
      ...domain,
      owner: destination,
      generation: generation + 1,
      state: "away",
      ...(isOffState(domain.state) && { leftAs: domain.state }),
    },
    replicas: [
      // The replica is complete, but its files are still open. Their identity is stored when post-copy is over.
      { domain: domain.id, host: self, generation, updatedAt: nowMs, state: "whole" },
    ],
    ...(written === undefined
      ? {}
      : {
          log: {
            domain: domain.id,
            entries: storedEntries(
              closeGeneration(log, { generation, written, replicas: generations }).entries,
            ),
          },
        }),
  };
}
