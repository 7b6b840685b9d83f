/** Makes the record with which this host tells the others about one of its VMs. */

import { type Placement, type PlacementState, REPLICAS_MAX } from "../../../protocol/placement.ts";
import type { KnownCopy } from "../../../storage/metadata/known-copies.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";

export type Word = Omit<Placement, "seq" | "timeMs">;

export type OwnPlacementDeps = {
  self: string;
  hostName: string;
  /** The VM as this host's journal has it; undefined when it no longer exists. */
  record: DomainRecord | undefined;
  replicas: readonly KnownCopy[];
  /** How many blocks each replica lacks, keyed by its last complete generation. Unknown counts have no entry. */
  dirtyBlocks: ReadonlyMap<number, number>;
  /** The record that this host published last. */
  known: Placement | undefined;
  /** Another host's claim to the VM with a higher generation, which this host disputes. */
  rival: Placement | undefined;
};

/** Makes the record to publish. Returns undefined when this host has nothing to say about the VM. */
export function ownPlacement(deps: OwnPlacementDeps): Word | undefined {
  const { self, hostName, record, replicas, dirtyBlocks, known, rival } = deps;
  if (record === undefined) {
    if (known === undefined) return undefined;
    const { seq: _, timeMs: __, disputes: ___, ...said } = known;
    return { ...said, state: "gone", memoryBytes: 0, vbds: [], replicas: [] };
  }
  const state = stateOf(record);
  if (state === undefined) return undefined;
  const { id, name, generation, memoryBytes, vbds } = record;
  const said: Word = {
    domain: id,
    name,
    host: self,
    hostName,
    generation,
    state,
    memoryBytes,
    vbds: vbds.map((vbd) => ({ name: vbd.name, sizeBytes: vbd.sizeBytes })),
    replicas: replicas
      // Leave out replicas that a migration is just writing: their state is not known yet.
      .filter(
        (replica) => replica.host !== self && replica.generation > 0 && replica.generation <= generation,
      )
      .slice(0, REPLICAS_MAX)
      .map((replica) => ({
        host: replica.host,
        generation: replica.generation,
        atMs: Math.floor(replica.updatedAt),
        ...dirtyOf(replica.isPoint ? undefined : dirtyBlocks.get(replica.generation)),
      })),
    ...(rival === undefined ? {} : { disputes: { host: rival.host, generation: rival.generation } }),
  };
  if (known === undefined || known.generation <= generation) return said;
  // This host's journal is older than the record that it published last, because the data folder came from a backup.
  // Other hosts would ignore a record of the older generation, and would show the VM's former state for ever.
  return { ...said, generation: known.generation, replicas: known.replicas };
}

/**
 * Makes a `crashed` record for a VM that this host once published as its own, but that its journal does not own,
 * because the journal came from a backup. Returns undefined if the journal is up to date.
 */
export function lostPlacement(
  record: DomainRecord | undefined,
  { known, self, isReturned }: { known: Placement | undefined; self: string; isReturned: boolean },
): Word | undefined {
  if (known === undefined || known.state === "gone" || record?.owner === self) return undefined;
  const isLost = record === undefined ? isReturned : known.generation > record.generation;
  if (!isLost) return undefined;
  const { seq: _, timeMs: __, disputes: ___, ...said } = known;
  return { ...said, state: "crashed" };
}

/**
 * Counts the disk blocks that a copy of each of these generations lacks. Leaves out generations whose count is unknown.
 */
export async function lackingBlocks(
  generations: readonly number[],
  measure: (generations: readonly number[]) => Promise<readonly (number | undefined)[]>,
): Promise<ReadonlyMap<number, number>> {
  if (generations.length === 0) return new Map();
  // `measure` fails while the data process restarts. All counts are unknown then.
  const lacking = await measure(generations).catch(() => []);
  return new Map(
    generations.flatMap((generation, index) => {
      const blocks = lacking[index];
      return blocks === undefined ? [] : [[generation, blocks] as const];
    }),
  );
}

function dirtyOf(dirtyBlocks: number | undefined): { dirtyBlocks?: number } {
  return dirtyBlocks === undefined ? {} : { dirtyBlocks };
}

/**
 * Whether the new placement record matches the last published one. Dirty block counts are rounded to a power of two
 * before the comparison.
 */
export function isSameWord(word: Word, known: Placement): boolean {
  const { seq: _, timeMs: __, ...said } = known;
  return canonical(coarse(word)) === canonical(coarse(said));
}

/** Whether the new record differs from the last published one only in the age and the lag of its replicas. */
export function differsOnlyInAges(word: Word, known: Placement): boolean {
  const ageless = <Said extends Word>(said: Said): Said => ({
    ...said,
    replicas: said.replicas.map(({ host, generation }) => ({ host, generation, atMs: 0 })),
  });
  return isSameWord(ageless(word), ageless(known));
}

function coarse(word: Word): Word {
  const replicas = word.replicas.map(({ dirtyBlocks, ...replica }) => {
    return { ...replica, ...dirtyOf(dirtyBlocks && Math.ceil(Math.log2(dirtyBlocks + 1))) };
  });
  return { ...word, replicas };
}

function canonical(word: Word): string {
  return JSON.stringify(word, (_, value: unknown) =>
    typeof value === "object" && value !== null && !Array.isArray(value)
      ? Object.fromEntries(Object.entries(value).sort(([a], [b]) => (a < b ? -1 : 1)))
      : value,
  );
}

function stateOf({ state }: DomainRecord): PlacementState | undefined {
  switch (state) {
    case "running":
    case "suspended":
    case "stopped":
    case "crashed":
      return state;
    // In these states this host does not own the VM, so it publishes no state for it.
    case "prepared":
    case "away":
    case "gone":
      return undefined;
  }
}
