/**
 * Calculates the figures for a forecast, such as the link's rate, from earlier migrations and measurements of this
 * host.
 */

import type {
  LinkRecord,
  MoveOutcome,
  MoveRecord,
  Transfer,
} from "../../../storage/metadata/forecast-repository.ts";
import type { MemorySample } from "./memory-samples.ts";
import type { Conditions } from "./played-migration.ts";
import { NO_WRITES, type Writes, writesOf } from "./writes.ts";

/** With `untilFailure`, the migration has failed: `outcome` has its rates, but no times of a whole migration. */
export type EndedMove = MoveRecord & { readonly outcome: MoveOutcome };

/**
 * The measurements of earlier migrations and of links, the newest first. Other hosts have reported some of these
 * migrations to this host.
 */
export type Known = {
  readonly moves: readonly EndedMove[];
  readonly links: readonly LinkRecord[];
  /** For VMs that have not migrated yet: how much each was seen to write to its disks. */
  readonly watched?: ReadonlyMap<string, Transfer>;
  /** The hypervisors' recent measurements of their guests' memory. */
  readonly sampled?: ReadonlyMap<string, MemorySample>;
};

export type Journey = { readonly domain: string; readonly hypervisor: string; from: string; to: string };

/**
 * `from`: how the rate of the link to a host is known. `moves`: from earlier migrations to that host. `measured`:
 * from a measurement. `way-back`: from migrations from that host to this one. `isGuess`: they all sent too little
 * to show the rate, so the link may be much faster.
 */
export type LinkRate = {
  bytesPerMs: number;
  from: "moves" | "measured" | "way-back";
  atMs: number;
  isGuess: boolean;
};

export type Wish = {
  memorySizeBytes: number;
  lackedBytes?: number;
  isCompared: boolean;
  roundTripMs: number;
  /** The operator's limit for the rate. */
  bytesPerMsMax: number;
};

/** How a guest writes, and how much of its memory the first pass has to send: pages that it never used are not sent. */
export type GuestFigures = Pick<Conditions, "diskWrites" | "memoryWrites" | "cpuShareMin"> & {
  memoryBytes: number;
  /** False if the VM has not migrated yet. */
  isKnown: boolean;
  memoryWritesFrom: "moves" | "hypervisor" | "guess";
};

export type Figures = { conditions: Conditions; link: LinkRate; guest: GuestFigures };

/** The assumed rate at which a VM's disk is read, until it has been measured. It is the rate of an older hard disk. */
const READ_BYTES_PER_MS = 200e3;
/** Without a measurement, a guest is assumed to rewrite a hundredth of its memory per second. */
const MEMORY_REWRITTEN_PER_MS = 1e-5;
/** Caps the guessed memory write rate at this share of the link's rate, or every large guest would seem busy. */
const GUESSED_SHARE_OF_LINK = 0.25;
/** A read or a transfer of fewer bytes shows no rate, because most of its time is spent waiting. */
const TELLING_BYTES = 1 << 20;
/** The minimum size or duration at which a transfer's rate is representative of larger transfers. */
const STEADY: Transfer = { bytes: 8 << 20, ms: 1_500 };
/** A guest's write rates are calculated from at most this many of its last migrations. */
const WRITES_FROM = 3;

/** Returns the figures for a forecast; undefined if the rate of the link is not known. */
export function figuresOf(known: Known, journey: Journey, request: Wish): Figures | undefined {
  const { memorySizeBytes, isCompared, roundTripMs, bytesPerMsMax } = request;
  const free = known.moves.filter(
    ({ outcome }) => outcome.bytesPerMsMax === undefined || outcome.bytesPerMsMax >= bytesPerMsMax,
  );
  const link = linkRate({ ...known, moves: free }, journey);
  if (link === undefined) return undefined;
  const linkBytesPerMs = Math.min(bytesPerMsMax, link.bytesPerMs);
  const guest = guestFiguresOf(known, journey.domain, memorySizeBytes);
  const memoryBytesPerMs = Math.min(
    bytesPerMsMax,
    memoryRate(free, journey, guest.memoryBytes) ?? linkBytesPerMs,
  );
  // Rates from small transfers are too uncertain only if this migration is large.
  const isLarge = guest.memoryBytes + (request.lackedBytes ?? 0) > 2 * STEADY.bytes;
  return {
    conditions: {
      ...guest,
      memoryWrites: memoryWritesOf(guest, memoryBytesPerMs),
      readBytesPerMs: readRate(known, journey, isCompared) ?? READ_BYTES_PER_MS,
      linkBytesPerMs,
      memoryBytesPerMs,
      roundTripMs,
    },
    link: { ...link, isGuess: link.isGuess && isLarge },
    guest,
  };
}

/** Returns how the guest writes its memory during a migration that sends `sentBytesPerMs`. */
export function memoryWritesOf(
  { memoryWrites, memoryWritesFrom }: GuestFigures,
  sentBytesPerMs: number,
): Writes {
  if (memoryWritesFrom !== "guess") return memoryWrites;
  return {
    ...memoryWrites,
    bytesPerMs: Math.min(memoryWrites.bytesPerMs, sentBytesPerMs * GUESSED_SHARE_OF_LINK),
  };
}

export function guestFiguresOf(
  { moves, watched, sampled }: Known,
  id: string,
  memorySizeBytes: number,
): GuestFigures {
  const own = moves.filter(({ domain }) => domain === id).slice(0, WRITES_FROM);
  const last = own[0]?.outcome;
  const share = last === undefined ? 1 : last.firstPassBytes / Math.max(1, last.memorySizeBytes);
  const cpuShareMin = last?.cpuShareMin;
  const newest = sampled?.get(id);
  const sample = newest !== undefined && newest.atMs >= (own[0]?.atMs ?? 0) ? newest : undefined;
  return {
    diskWrites:
      writesOf(own.flatMap(({ outcome }) => outcome.diskWrites)) ??
      writesOf([watched?.get(id) ?? []].flat()) ??
      NO_WRITES,
    ...memoryFiguresOf(own, sample, memorySizeBytes),
    ...(cpuShareMin !== undefined && { cpuShareMin }),
    memoryBytes: Math.min(memorySizeBytes, sample?.usedBytes ?? share * memorySizeBytes),
    isKnown: last !== undefined,
  };
}

function memoryFiguresOf(
  own: readonly EndedMove[],
  sample: MemorySample | undefined,
  memorySizeBytes: number,
): Pick<GuestFigures, "memoryWrites" | "memoryWritesFrom"> {
  const steadily = (bytesPerMs: number): Writes => ({ ...NO_WRITES, bytesPerMs });
  const perSecond = sample?.writtenBytesPerSecond;
  if (perSecond !== undefined)
    return { memoryWrites: steadily(perSecond / 1000), memoryWritesFrom: "hypervisor" };
  const memoryWrites = writesOf(own.flatMap(({ outcome }) => outcome.memoryWrites));
  if (memoryWrites !== undefined) return { memoryWrites, memoryWritesFrom: "moves" };
  return { memoryWrites: steadily(memorySizeBytes * MEMORY_REWRITTEN_PER_MS), memoryWritesFrom: "guess" };
}

function linkRate({ moves, links }: Known, { from, to }: Journey): LinkRate | undefined {
  type Sent = Pick<LinkRate, "from" | "atMs"> & { sent: Transfer; isTelling: boolean };
  const between = (source: string, destination: string, kind: Sent["from"]): Sent[] =>
    moves
      .filter((move) => move.from === source && move.to === destination)
      .map(({ atMs, outcome }) => ({ atMs, from: kind, ...tellingTransfer(outcome) }));
  const measured = links
    .filter((link) => link.to === to)
    .map(({ atMs, sent }): Sent => ({ atMs, from: "measured", sent, isTelling: true }));
  const there = [...between(from, to, "moves"), ...measured].sort((a, b) => b.atMs - a.atMs);
  const back = between(to, from, "way-back");
  const isTelling = (transfer: Sent): boolean => transfer.isTelling;
  for (const transfers of [there.filter(isTelling), back.filter(isTelling), there, back]) {
    const bytesPerMs = rateOf(transfers.map(({ sent }) => sent));
    const [newest] = transfers;
    if (bytesPerMs !== undefined && newest !== undefined)
      return { bytesPerMs, from: newest.from, atMs: newest.atMs, isGuess: !isTelling(newest) };
  }
  return undefined;
}

function isSteady({ bytes, ms }: Transfer): boolean {
  return bytes >= STEADY.bytes || (ms >= STEADY.ms && bytes >= TELLING_BYTES);
}

/** A long time is no proof here: it includes the start of the destination's guest, and the search through unused pages. */
function isSteadyMemory({ bytes }: Transfer): boolean {
  return bytes >= STEADY.bytes;
}

function tellingTransfer({ disk, memory }: MoveOutcome): { sent: Transfer; isTelling: boolean } {
  return isSteady(disk) || disk.bytes >= memory.bytes
    ? { sent: disk, isTelling: isSteady(disk) }
    : { sent: memory, isTelling: isSteadyMemory(memory) };
}

function memoryRate(
  moves: readonly EndedMove[],
  { domain, hypervisor, from, to }: Journey,
  memoryBytes: number,
): number | undefined {
  // A small transfer of memory says something only about another small one of the same VM.
  const isTelling = ({ domain: moved, outcome: { memory } }: EndedMove): boolean =>
    isSteadyMemory(memory) || (moved === domain && memoryBytes <= STEADY.bytes);
  const alike = moves.filter((move) => move.hypervisor === hypervisor && isTelling(move));
  const there = alike.filter((move) => move.from === from && move.to === to);
  const own = there.filter((move) => move.domain === domain);
  const back = alike.filter((move) => move.from === to && move.to === from);
  const closest = [own, there].find(({ length }) => length > 0) ?? back;
  return rateOf(closest.map(({ outcome }) => outcome.memory));
}

function readRate({ moves }: Known, { from }: Journey, isCompared: boolean): number | undefined {
  const reads = moves.filter(
    (move) =>
      move.from === from &&
      move.outcome.isCompared === isCompared &&
      move.outcome.read.bytes >= TELLING_BYTES,
  );
  return rateOf(reads.map(({ outcome }) => outcome.read));
}

/**
 * Returns the average rate. The newest transfer counts most, and each earlier one half as much as the one after it.
 * Undefined if nothing was sent.
 */
function rateOf(transfers: readonly Transfer[]): number | undefined {
  let [bytes, ms, weight] = [0, 0, 1];
  for (const transfer of transfers) {
    bytes += weight * transfer.bytes;
    ms += weight * Math.max(1, transfer.ms);
    weight /= 2;
  }
  return bytes >= 1 ? bytes / ms : undefined;
}
