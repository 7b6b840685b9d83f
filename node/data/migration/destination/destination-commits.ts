/**
 * Builds the commits of a migration's destination: each journal record with the metadata changes that must become
 * durable together with it.
 */

import type { DestinationRecord } from "../../../../protocol/destination.ts";
import { GenerationLog } from "../../../../protocol/generation-log.ts";
import type { DomainDescription } from "../../../../protocol/messages.ts";
import { unpacked } from "../../../../protocol/travelling-state.ts";
import { blockCountOf } from "../../../../protocol/units.ts";
import type { Metadata } from "../../../../storage/metadata/metadata.ts";
import type { Commit, RecordCommit } from "../../../../storage/metadata/migration-journal.ts";
import type { DomainRecord, ReplicaRecord } from "../../../../storage/metadata/records.ts";
import { describedFields } from "../../domains/copies/copies.ts";
import { closeGeneration, storedEntries } from "../../domains/disks/stored-log.ts";
import { overwrittenLabel, runningLabel } from "../../replicas/copy-labels.ts";
import type { PreparedState } from "./destination-deps.ts";

export type DestinationFacts = {
  self: string;
  nowMs: number;
  /** This host's metadata about the VM from before the migration. */
  before: { createdAt: number | undefined; label: ReplicaRecord | undefined };
  prepared: PreparedState | undefined;
};

export async function knownBefore(
  { metadata, self }: { metadata: Pick<Metadata, "domains" | "replicas">; self: string },
  domain: string,
): Promise<DestinationFacts["before"]> {
  const [known, replica] = await Promise.all([
    metadata.domains.get(domain),
    metadata.replicas.get(domain, self),
  ]);
  return { createdAt: known?.createdAt, label: replica };
}

export function destinationCommit(
  domainId: string,
  record: DestinationRecord,
  facts: DestinationFacts,
): RecordCommit {
  const journal = { role: "destination", domain: domainId, record } as const;
  const place = { domain: domainId, host: facts.self, updatedAt: facts.nowMs };
  switch (record.phase) {
    case "receiving":
      return { journal, replicas: [overwrittenLabel(place, facts.before.label)] };
    case "prepared":
      return { journal, ...prepared(record, facts) };
    case "owner":
      return {
        journal,
        domain: domainRecord(record.domain, record.generation + 1, facts),
        replicas: [runningLabel(place)],
      };
    default:
      return { journal };
  }
}

/**
 * Builds what is stored with the `prepared` record: the VM's log of generations (which blocks each one wrote) and the
 * hosts with replicas. It must be durable here before the source hands the VM over.
 */
function prepared(
  { domain, generation, source }: Extract<DestinationRecord, { phase: "prepared" }>,
  { self, nowMs, prepared: state }: DestinationFacts,
): Commit {
  if (state === undefined) return {};
  const blockCounts = domain.vbds.map(({ sizeBytes }) => blockCountOf(sizeBytes));
  const log = GenerationLog.of(blockCounts, state.log, generation - 1);
  const notes = state.replicas.filter(({ host }) => host !== self && host !== source);
  const replicas = [...notes, { host: source, generation }];
  const closed = closeGeneration(log, {
    generation,
    written: state.written,
    replicas: replicas.map((note) => note.generation),
  });
  return {
    log: { domain: domain.id, entries: storedEntries(closed.entries) },
    replicas: replicas.map((note) => ({ domain: domain.id, ...note, updatedAt: nowMs })),
  };
}

function domainRecord(
  description: DomainDescription,
  generation: number,
  { self, nowMs, before }: DestinationFacts,
): DomainRecord {
  const { domain, state } = unpacked(description);
  return { ...describedFields(domain), generation, owner: self, state, createdAt: before.createdAt ?? nowMs };
}
