/** The interface that every kind of stored copy implements for checks. */

import type { BlockIndex } from "../../../protocol/units.ts";
import type { Holders } from "../../ipc/check-side.ts";
import type { CheckLinks } from "./check-links.ts";
import { type CopyName, emptyTally, type Position, type Tally } from "./check-results.ts";
import type { Doubt } from "./requests.ts";

const SHORT_SLICE_REGIONS = 32;

export type StoredCopy = CopyName & {
  /** An estimate of the bytes that a check reads. */
  dataBytes: number;
  /** Checks and mends the copy. Adds what it finds to `pass.tally` at once, so that a failure does not lose it. */
  check(pass: Pass): Promise<void>;
};

/** The blocks to fetch for one disk, each with its expected checksum. */
export type WantedBlocks = { disk: string; wanted: ReadonlyMap<BlockIndex, number> };

/** One check of one copy. */
export type Pass = {
  tally: Tally;
  /** The position at which an interrupted check resumes. `tally` has its findings so far. */
  from: Omit<Position, "tally"> | undefined;
  /** An operator has asked for this check. */
  isAsked: boolean;
  signal: AbortSignal;
  links: CheckLinks;
  holders(): Promise<Holders>;
  /** Returns the blocks that any host has with the wanted sums. */
  fetch(blocks: WantedBlocks): Promise<Map<BlockIndex, Uint8Array>>;
  /** Stores doubts about the VM's disks, and reports them to its host. Never rejects. */
  raise(doubts: readonly Doubt[]): Promise<void>;
  /** How many regions with data the next slice may have. */
  regionsMax(): number;
  /** Counts progress, and waits as the rate limit demands. */
  onRead(bytes: number): Promise<void>;
  /** Records that everything before `position` is checked. `isUrgent`: store the findings at once. */
  reached(position: Omit<Position, "tally">, options?: { isUrgent: boolean }): Promise<void>;
};

/** Returns a pass without a rate limit, whose result is not stored. Its slices are short, because nothing interrupts one. */
export function unrecordedPass(
  reach: Pick<Pass, "links" | "holders" | "fetch" | "raise">,
  signal: AbortSignal,
): Pass {
  return {
    ...reach,
    signal,
    tally: emptyTally(),
    from: undefined,
    isAsked: false,
    regionsMax: () => SHORT_SLICE_REGIONS,
    onRead: async () => undefined,
    reached: async () => undefined,
  };
}
