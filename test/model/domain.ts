/** The model's only domain, and the contexts (the constant inputs) of the state machines that migrate it. */

import { BlockBitmap } from "../../protocol/block-bitmap.ts";
import { GenerationLog } from "../../protocol/generation-log.ts";
import type { DomainDescription, ReplicaNote } from "../../protocol/messages.ts";
import type { SourceContext } from "../../protocol/source.ts";
import { isOffState, travellingConfig, unpacked } from "../../protocol/travelling-state.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../protocol/units.ts";
import type { DomainRecord, StoredLogEntry } from "../../storage/metadata/records.ts";

export const DOMAIN_ID = "d";

export function domainRecord({ owner, blockCount }: { owner: string; blockCount: number }): DomainRecord {
  return {
    id: DOMAIN_ID,
    name: "domain",
    hypervisor: "model",
    memoryBytes: 0,
    config: "{}",
    vbds: [{ name: "v", sizeBytes: blockCount * BLOCK_SIZE_BYTES }],
    generation: 1,
    owner,
    state: "running",
    createdAt: 0,
  };
}

/** True if the domain migrates without a guest, because it was shut down before. */
export function travelsOff(domain: DomainDescription): boolean {
  return isOffState(unpacked(domain).state);
}

export function contextOf(
  domain: DomainRecord,
  rest: {
    migration: string;
    destination: string;
    log: readonly StoredLogEntry[];
    replicas: readonly ReplicaNote[];
  },
): SourceContext {
  const { id, name, hypervisor, memoryBytes, vbds, generation } = domain;
  const config = travellingConfig(domain.state, domain.config);
  const { log, ...others } = rest;
  return {
    ...others,
    generation,
    domain: { id, name, hypervisor, memoryBytes, config, vbds },
    log: logOf(domain, log),
    dataBytes: 0,
    inFlightBlocksMax: 2,
    iterationsMax: 2,
    totalSentFactorMax: 8,
    // This limit is higher than the number of blocks in the model. So the domain is frozen after the first round of
    // pre-copy, and the blocks written during that round are sent after the handover.
    remainingBlocksToFreeze: 8,
    hotSendsMax: 2,
    sentInVainMax: 1,
    leftSecondsMax: 30,
  };
}

function logOf({ vbds, generation }: DomainRecord, stored: readonly StoredLogEntry[]): GenerationLog {
  const blockCounts = vbds.map(({ sizeBytes }) => blockCountOf(sizeBytes));
  const entries = stored
    .filter(({ last }) => last < generation)
    .map(({ first, last, written }) => {
      return {
        first,
        last,
        written: written.map((bytes, vbd) => BlockBitmap.decode(bytes, blockCounts[vbd]!)),
      };
    });
  return GenerationLog.of(blockCounts, entries, generation - 1);
}
