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
import type { Conditions } from "./played-migration.ts";
import { NO_WRITES, writesOf } from "./writes.ts";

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
};

export type Journey = { readonly domain: string; readonly hypervisor: string; from: string; to: string };

/**
 * `from`: how the rate of the link to a host is known. `moves`: from earlier migrations to that host. `measured`:
 * from a measurement. `way-back`: from migrations from that host to this one.
 */
export type LinkRate = { bytesPerMs: number; from: "moves" | "measured" | "way-back"; atMs: number };

export type Wish = {
  memorySizeBytes: number;
  isCompared: boolean;
  roundTripMs: number;
  /** The operator's limit for the rate. */
  bytesPerMsMax: number;
};

/** How a guest writes, and how much of its memory the first pass has to send: pages that it never used are not sent. */
export type GuestFigures = Pick<Conditions, "diskWrites" | "memoryWrites" | "cpuShareMin"> & {
  memoryBytes: number;
  /** False if the VM has not migrated yet, so that these figures are guesses. */
  isKnown: boolean;
};

export type Figures = { conditions: Conditions; link: LinkRate; guest: GuestFigures };

/** The assumed rate at which a VM's disk is read, until it has been measured. It is the rate of an older hard disk. */
const READ_BYTES_PER_MS = 200e3;
/** Until a VM has migrated once, its guest is assumed to rewrite a hundredth of its memory per second. */
const MEMORY_REWRITTEN_PER_MS = 1e-5;
/**
 * A transfer of fewer bytes does not show the link's rate, because most of its time is spent waiting and not sending.
 */
const TELLING_BYTES = 1 << 20;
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
  return {
    conditions: {
      ...guest,
      readBytesPerMs: readRate(known, journey, isCompared) ?? READ_BYTES_PER_MS,
      linkBytesPerMs,
      memoryBytesPerMs: Math.min(bytesPerMsMax, memoryRate(free, journey) ?? linkBytesPerMs),
      roundTripMs,
    },
    link,
    guest,
  };
}

export function guestFiguresOf({ moves, watched }: Known, id: string, memorySizeBytes: number): GuestFigures {
  const own = moves.filter(({ domain }) => domain === id).slice(0, WRITES_FROM);
  const last = own[0]?.outcome;
  const share = last === undefined ? 1 : last.firstPassBytes / Math.max(1, last.memorySizeBytes);
  const cpuShareMin = last?.cpuShareMin;
  return {
    diskWrites:
      writesOf(own.flatMap(({ outcome }) => outcome.diskWrites)) ??
      writesOf([watched?.get(id) ?? []].flat()) ??
      NO_WRITES,
    memoryWrites: writesOf(own.flatMap(({ outcome }) => outcome.memoryWrites)) ?? {
      ...NO_WRITES,
      bytesPerMs: memorySizeBytes * MEMORY_REWRITTEN_PER_MS,
    },
    ...(cpuShareMin !== undefined && { cpuShareMin }),
    memoryBytes: Math.min(1, share) * memorySizeBytes,
    isKnown: last !== undefined,
  };
}

function linkRate({ moves, links }: Known, { from, to }: Journey): LinkRate | undefined {
  const there = moves.filter((move) => move.from === from && move.to === to);
  const measured = links.filter((link) => link.to === to);
  const sent = [
    ...there.map(({ atMs, outcome }) => ({ atMs, from: "moves" as const, sent: tellingTransfer(outcome) })),
    ...measured.map(({ atMs, sent }) => ({ atMs, from: "measured" as const, sent })),
  ].sort((a, b) => b.atMs - a.atMs);
  const bytesPerMs = rateOf(sent.map((each) => each.sent));
  if (bytesPerMs !== undefined) return { bytesPerMs, from: sent[0]!.from, atMs: sent[0]!.atMs };
  const back = moves.filter((move) => move.from === to && move.to === from);
  const backPerMs = rateOf(back.map(({ outcome }) => tellingTransfer(outcome)));
  return backPerMs === undefined
    ? undefined
    : { bytesPerMs: backPerMs, from: "way-back", atMs: back[0]!.atMs };
}

function tellingTransfer({ disk, memory }: MoveOutcome): Transfer {
  return disk.bytes >= TELLING_BYTES || disk.bytes >= memory.bytes ? disk : memory;
}

function memoryRate(
  moves: readonly EndedMove[],
  { domain, hypervisor, from, to }: Journey,
): number | undefined {
  const alike = moves.filter((move) => move.hypervisor === hypervisor);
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
