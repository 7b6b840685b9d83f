/** Tracks which operations wait for which missing blocks, and which blocks were requested from the source. */

import type { BlockIndex, BlockRun } from "../../protocol/units.ts";

type Wait = { blocksLeft: number; resolve: () => void; reject: (error: Error) => void };

export class BlockWaits {
  readonly #pull: (runs: readonly BlockRun[]) => void;
  /** Whether to request the block: it is missing, and no operation in progress is about to store it. */
  readonly #wanted: (block: BlockIndex) => boolean;
  readonly #waits = new Map<BlockIndex, Wait[]>();
  readonly #requested = new Set<BlockIndex>();
  #refusal: Error | undefined;

  constructor(pull: (runs: readonly BlockRun[]) => void, wanted: (block: BlockIndex) => boolean) {
    this.#pull = pull;
    this.#wanted = wanted;
  }

  /** Completes when every block of `runs` is present. Requests the blocks that were not requested yet. */
  wait(runs: readonly BlockRun[]): Promise<void> {
    if (this.#refusal !== undefined) return Promise.reject(this.#refusal);
    const { promise, resolve, reject } = Promise.withResolvers<void>();
    const wait: Wait = { blocksLeft: 0, resolve, reject };
    for (const block of blocksOf(runs)) {
      const waits = this.#waits.get(block);
      if (waits === undefined) this.#waits.set(block, [wait]);
      else waits.push(wait);
      wait.blocksLeft++;
    }
    if (wait.blocksLeft === 0) resolve();
    this.#request(blocksOf(runs));
    return promise;
  }

  /** Requests the blocks that operations wait for and that were not requested yet. */
  requestNew(): void {
    if (this.#waits.size > 0) this.#request([...this.#waits.keys()].sort((a, b) => a - b));
  }

  /**
   * Returns the blocks that operations wait for and that still have to come from the source, and notes that they are
   * requested now. Call this when a new session with the source begins, because the requests of the earlier session
   * are lost.
   */
  requestAll(): readonly BlockRun[] {
    const blocks = [...this.#waits.keys()].filter(this.#wanted).sort((a, b) => a - b);
    this.#requested.clear();
    for (const block of blocks) this.#requested.add(block);
    return runsOf(blocks);
  }

  /** Returns how many blocks of `run` were requested. */
  countRequested(run: BlockRun): number {
    return [...this.#among(this.#requested, run)].length;
  }

  /**
   * Call this when blocks have arrived or were overwritten. Completes the operations that wait for no other block.
   */
  resolve(run: BlockRun): void {
    for (const block of this.#among(this.#requested, run)) this.#requested.delete(block);
    for (const block of this.#among(this.#waits, run)) {
      const waits = this.#waits.get(block)!;
      this.#waits.delete(block);
      for (const wait of waits) if (--wait.blocksLeft === 0) wait.resolve();
    }
  }

  /** Fails all waits, and all later ones. */
  rejectAll(error: Error): void {
    this.#refusal = error;
    const all = [...this.#waits.values()].flat();
    this.#waits.clear();
    this.#requested.clear();
    for (const wait of new Set(all)) wait.reject(error);
  }

  #request(blocks: Iterable<BlockIndex>): void {
    const fresh: BlockIndex[] = [];
    for (const block of blocks) {
      if (this.#requested.has(block) || !this.#wanted(block)) continue;
      this.#requested.add(block);
      fresh.push(block);
    }
    // Call `pull` last, because the answer may arrive during the call.
    if (fresh.length > 0) this.#pull(runsOf(fresh));
  }

  /**
   * Yields the blocks of `run` that are in `members`. Goes through `members` or through `run`, whichever is shorter:
   * operations wait for few blocks, but a run may be long.
   */
  *#among(
    members: { size: number; has(block: BlockIndex): boolean; keys(): Iterable<BlockIndex> },
    run: BlockRun,
  ) {
    if (members.size === 0) return;
    if (members.size < run.count) {
      for (const block of [...members.keys()]) {
        if (block >= run.start && block < run.start + run.count) yield block;
      }
      return;
    }
    for (let block = run.start; block < run.start + run.count; block++) if (members.has(block)) yield block;
  }
}

function* blocksOf(runs: readonly BlockRun[]): Generator<BlockIndex> {
  for (const run of runs) for (let block = run.start; block < run.start + run.count; block++) yield block;
}

/** Turns block numbers in ascending order into runs of adjacent blocks. */
function runsOf(blocks: readonly BlockIndex[]): readonly BlockRun[] {
  const runs: { start: BlockIndex; count: number }[] = [];
  for (const block of blocks) {
    const last = runs.at(-1);
    if (last !== undefined && last.start + last.count === block) last.count++;
    else runs.push({ start: block, count: 1 });
  }
  return runs;
}
