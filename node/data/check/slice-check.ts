/**
 * Checks one slice of one disk of a copy, and decides what each difference means (CHECKS.md §24.2).
 *
 *    read it against its sums ──▶ mend ──▶ compare it with the VM ──▶ judge each difference ──▶ store new sums
 */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, type BlockIndex, type BlockRun, byteRangeOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { runsIn } from "../../../storage/blocks/replaced-blocks.ts";
import { SUM_MIN, SUM_UNKNOWN, SUM_ZERO, sumOf } from "../../../storage/sums/block-sum.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";
import { SumReader } from "../../../storage/sums/sum-reader.ts";
import { LIVE_DIFFERS_TOO, NOT_SAVED } from "../../contract/check-words.ts";
import { addNote } from "./check-results.ts";
import { addFinding, findingOf, UNMENDED } from "./findings.ts";
import { type ConflictKind, type KeepingDeps, type KeptBlock, keepBlocks, subjectOf } from "./kept-blocks.ts";
import { readBlocks } from "./matching-blocks.ts";
import { type Answer, type Doubt, type LiveBlock, NAMED_BLOCKS_MAX } from "./requests.ts";
import { Slice } from "./slice.ts";
import type { Pass } from "./stored-copy.ts";
import { whoIsRight } from "./who-is-right.ts";

export type Compared = Extract<Answer<"compare">, { count: number }>;

/** One disk of a copy, for the time of one slice. */
export type CheckedDisk = {
  domain: string;
  name: string;
  path: string;
  /** Read-only. */
  sums: SumFile;
  /** Another program has written to the file, so no checksums may be stored for its current data. */
  isForeign: boolean;
  /** The blocks that newer points have overwritten since `sums` was opened. Call this again after every `await`. */
  overwritten(): readonly BlockBitmap[];
  /** Lets `work` write to the file while nothing else does. The writes are durable afterwards. */
  mend(work: (file: BlockStore) => Promise<void>): Promise<void>;
  /** Lets `edit` change the sums, and stores them. Returns false if they cannot be changed now. */
  editSums(edit: (sums: SumFile) => void): Promise<boolean>;
  /** Absent if the copy cannot be compared with the VM. */
  live?: {
    /** Returns undefined if the slice was not compared. */
    compare(slice: Slice): Promise<Compared | undefined>;
  };
};

/** `count`: how many blocks from the run's start are checked. `readBytes`: the most that either host has read. */
export type SliceOutcome = { count: number; readBytes: number; isCutShort: boolean };

/**
 * The result of a slice's check. `renewed`: the blocks whose stored sums are replaced by their present ones.
 * `differing`: those that still differ from the VM. `written`: those that were not compared, counted from the slice's
 * start; undefined if none was compared.
 */
type Decided = {
  renewed: BlockIndex[];
  damaged: BlockIndex[];
  differing: BlockIndex[];
  written: BlockBitmap | undefined;
};

const LIVE_IS_ALIKE =
  "the live disk has the same bytes, so both may be damaged there; check the guest's files";

export class SliceCheck {
  readonly #deps: KeepingDeps;
  readonly #pass: Pass;
  readonly #disk: CheckedDisk;

  constructor(deps: KeepingDeps, pass: Pass, disk: CheckedDisk) {
    this.#deps = deps;
    this.#pass = pass;
    this.#disk = disk;
  }

  /** Checks the beginning of the run. May be repeated after a failure. */
  async check(run: BlockRun): Promise<SliceOutcome> {
    const { tally } = this.#pass;
    const { name: disk, live } = this.#disk;
    const { found, suspects } = await this.#read(run);
    for (const blocks of batchesOf([...suspects])) await this.#mendSuspects(blocks, found, suspects);
    const unreadable = new Set(found.unreadable());
    // No live block has this sum, so the VM's host names the block, with the sum of its own.
    for (const block of unreadable) found.add(block, Uint32Array.of(SUM_MIN), Infinity);
    const compared = await live?.compare(found);
    const isCutShort = compared !== undefined && compared.count < found.count;
    if (isCutShort) found.count = compared.count;
    const written = compared && BlockBitmap.decode(Buffer.from(compared.written, "base64"), found.count);
    const isOfSlice = (block: BlockIndex): boolean =>
      block >= found.start && block < found.end && !this.#isOverwritten(block);
    const differing = new Map(
      compared?.differing.filter(({ block }) => isOfSlice(block)).map((each) => [each.block, each]),
    );

    const [renewed, unmended]: [BlockIndex[], BlockIndex[]] = [[], []];
    for (const block of [...suspects].filter(isOfSlice)) {
      if (written?.has(block - found.start) !== false || unreadable.has(block)) unmended.push(block);
      else if (!differing.has(block)) renewed.push(block);
      // Without a sum, only an earlier mark says that the block is damaged. Its bytes may be the right ones.
      else if (!this.#disk.sums.unknown.has(block)) unmended.push(block);
    }
    const lacking = unmended.flatMap((block) => differing.get(block) ?? []);
    // Do not save damaged blocks as conflicts: they must never be written back to the VM.
    for (const block of unmended) differing.delete(block);
    const { replaced, lost } = await this.#replaceDamaged(lacking, found);
    const taken = new Set([...replaced, ...(await this.#judge([...differing.values()], found))]);
    const damaged = unmended.filter((block) => !taken.has(block));
    const left = [...differing.keys()].filter((block) => !taken.has(block));
    await this.#storeSums(found, { renewed: [...renewed, ...taken], damaged, differing: left, written });

    addFinding(tally.findings, { kind: "sums-renewed", disk, reason: LIVE_IS_ALIKE }, renewed);
    addFinding(tally.findings, { kind: "mended", disk }, replaced);
    addFinding(
      tally.findings,
      { kind: "damaged", disk, reason: UNMENDED },
      damaged.filter((block) => !lost.has(block)),
    );
    addFinding(tally.findings, { kind: "damaged", disk, reason: LIVE_DIFFERS_TOO }, lost);
    tally.readBytes += found.dataBytes;
    if (written !== undefined)
      tally.comparedBytes = (tally.comparedBytes ?? 0) + comparedBytesOf(found, written);
    return { count: found.count, readBytes: Math.max(found.dataBytes, compared?.readBytes ?? 0), isCutShort };
  }

  async #read(run: BlockRun): Promise<{ found: Slice; suspects: Set<BlockIndex> }> {
    const { path, sums } = this.#disk;
    const limits = { regionsMax: this.#pass.regionsMax(), signal: this.#pass.signal };
    const { found, suspects } = await readAgainstSums(path, sums, run, limits);
    return {
      found,
      suspects: new Set(suspects.filter((block) => !this.#isOverwritten(block))),
    };
  }

  /** Repairs the blocks where possible, and updates `found` and `suspects` accordingly. */
  async #mendSuspects(blocks: readonly BlockIndex[], found: Slice, suspects: Set<BlockIndex>): Promise<void> {
    const { name: disk, sums } = this.#disk;
    const wanted = new Map(blocks.map((start) => [start, sums.get({ start, count: 1 })[0]!]));
    const { mended, unverified } = await this.#mend(wanted, found);
    for (const block of mended) suspects.delete(block);
    addFinding(
      this.#pass.tally.findings,
      { kind: "mended", disk },
      [...mended].filter((block) => !unverified.has(block)),
    );
  }

  /**
   * Gives damaged blocks the live bytes, unless their own sums speak against an unproven live block. Such a block is
   * `lost`: a host that does not answer now may still have the right bytes, so no copy follows the live disk.
   */
  async #replaceDamaged(
    blocks: readonly LiveBlock[],
    found: Slice,
  ): Promise<{ replaced: BlockIndex[]; lost: Set<BlockIndex> }> {
    const { sums } = this.#disk;
    const [right, doubts]: [LiveBlock[], Doubt[]] = [[], []];
    for (const live of blocks) {
      const stored = sums.get({ start: live.block, count: 1 })[0]!;
      if (live.isProven || stored === live.sum || stored === SUM_UNKNOWN || stored === SUM_MIN)
        right.push(live);
      else doubts.push(this.#doubtOf(live, stored, sums.isProof(live.block) ? "conflict" : "unverified"));
    }
    await this.#pass.raise(doubts);
    return { replaced: await this.#takeLive(right, found), lost: new Set(doubts.map(({ block }) => block)) };
  }

  /**
   * Applies `whoIsRight` to blocks that match their sums, or have none. Keeps the copy's bytes of each aside. Returns the
   * blocks that have got the live bytes.
   */
  async #judge(differing: readonly LiveBlock[], found: Slice): Promise<BlockIndex[]> {
    if (differing.length === 0) return [];
    const { path, sums } = this.#disk;
    const read = await readBlocks(
      path,
      differing.map(({ block }) => block),
    );
    const judged = differing.flatMap((live) => {
      const { block, sum: liveSum } = live;
      const contents = read.get(block);
      if (contents === undefined || this.#isOverwritten(block)) return [];
      const verdict = whoIsRight(live, { isCopyProven: sums.isProof(block) });
      return [{ block, contents, liveSum, live, verdict }];
    });
    const kinds = Map.groupBy(judged, ({ verdict }) => (verdict === "live" ? "unverified" : verdict));
    const keptKinds = new Set<ConflictKind>();
    try {
      for (const [kind, blocks] of kinds) {
        await this.#keep(kind, blocks);
        keptKinds.add(kind);
      }
    } finally {
      // The doubts protect the copies, above all if this host has no space to keep the bytes.
      await this.#pass.raise(
        judged.flatMap(({ live, contents, verdict }) =>
          verdict === "live"
            ? []
            : [
                {
                  ...this.#doubtOf(live, sumOf(contents), verdict),
                  ...(keptKinds.has(verdict) && { isKept: true }),
                },
              ],
        ),
      );
    }
    return this.#takeLive(
      judged.flatMap(({ live, verdict }) => (verdict === "live" ? [live] : [])),
      found,
    );
  }

  async #keep(kind: ConflictKind, blocks: readonly KeptBlock[]): Promise<void> {
    const { domain, name: disk } = this.#disk;
    await keepBlocks(this.#deps, { domain, disk, kind }, blocks).catch((error: unknown) => {
      addFinding(
        this.#pass.tally.findings,
        { ...subjectOf(kind), disk, reason: NOT_SAVED },
        blocks.map(({ block }) => block),
      );
      throw error;
    });
  }

  #doubtOf({ block, sum, isProven }: LiveBlock, otherSum: number, kind: ConflictKind): Doubt {
    const { name: disk } = this.#disk;
    return { disk, block, liveSum: sum, otherSum, kind, ...(!isProven && { isUnproven: true }) };
  }

  /** Gives the blocks the bytes that the live disk had at the comparison. Returns those that have got them. */
  async #takeLive(blocks: readonly LiveBlock[], found: Slice): Promise<BlockIndex[]> {
    if (blocks.length === 0) return [];
    const { mended } = await this.#mend(new Map(blocks.map(({ block, sum }) => [block, sum])), found);
    return [...mended];
  }

  /** Gives each block bytes with the wanted sum, if a host has them, and updates `found`. */
  async #mend(
    wanted: ReadonlyMap<BlockIndex, number>,
    found: Slice,
  ): Promise<{ mended: Set<BlockIndex>; unverified: Set<BlockIndex> }> {
    const { domain, name: disk, path } = this.#disk;
    const matching = await this.#pass.fetch({ disk, wanted });
    let [mended, unverified]: [BlockIndex[], Set<BlockIndex>] = [[], new Set()];
    if (matching.size === 0) return { mended: new Set(), unverified };
    await this.#disk.mend(async (file) => {
      mended = [...wanted.keys()].filter((block) => matching.has(block) && !this.#isOverwritten(block));
      unverified = await this.#keepUnverified(mended, wanted);
      await replaceBlocks(
        this.#deps,
        { domain, disk, path, file },
        new Map(mended.map((block) => [block, matching.get(block)!])),
      );
    });
    for (const block of mended) found.add(block, Uint32Array.of(wanted.get(block)!), Infinity);
    return { mended: new Set(mended), unverified };
  }

  /**
   * Saves the blocks with borrowed sums as conflicts, before a mend replaces them, and returns them. Such a block may be
   * damaged, or may have a write that the migration missed.
   */
  async #keepUnverified(
    blocks: readonly BlockIndex[],
    liveSums: ReadonlyMap<BlockIndex, number>,
  ): Promise<Set<BlockIndex>> {
    const { domain, name: disk, path, sums, live } = this.#disk;
    if (live === undefined) return new Set();
    const read = await readBlocks(
      path,
      blocks.filter((block) => sums.borrowed.has(block)),
    );
    const kept = [...read].map(([block, contents]) => ({ block, contents, liveSum: liveSums.get(block)! }));
    await keepBlocks(this.#deps, { domain, disk, kind: "unverified" }, kept);
    return new Set(read.keys());
  }

  /**
   * Stores the checksums just read, for `renewed` and for blocks that had none. A new one is proven only if the live
   * block has it too. Marks exactly `damaged` as damaged.
   */
  async #storeSums(found: Slice, { renewed, damaged, differing, written }: Decided): Promise<void> {
    const { tally } = this.#pass;
    const { name: disk, sums: before, isForeign } = this.#disk;
    const unknown = this.#withoutOverwritten(runsIn(before.unknown, found));
    const isMarked = `${blocksOf(before.damaged, found)}` === `${damaged}`;
    const confirmed = this.#withoutOverwritten(runsIn(before.borrowed, found));
    for (const block of damaged) confirmed.delete(block);
    const unproven = this.#withoutOverwritten([...unknown.runs(), ...runsIn(before.unproven, found)]);
    const agreed = unproven.clone();
    for (const { start, count } of written?.runs() ?? [{ start: 0, count: found.count }])
      agreed.deleteRange(found.start + start, count);
    for (const block of [...damaged, ...differing]) agreed.delete(block);
    const changes = renewed.length + confirmed.population + unknown.population + agreed.population;
    if (isMarked && changes === 0) return;
    const isStored = await this.#disk.editSums((sums) => {
      const taken = this.#withoutOverwritten([
        ...(isForeign ? [] : unknown.runs()),
        ...renewed.map((start) => ({ start, count: 1 })),
      ]);
      for (const block of damaged) taken.delete(block);
      for (const run of taken.runs()) sums.setZero(run);
      for (const region of found.regions)
        for (const run of runsIn(taken, region)) sums.set(run.start, found.sumsOf(run));
      for (const { start, count } of confirmed.runs()) sums.borrowed.deleteRange(start, count);
      for (const { start, count } of this.#withoutOverwritten(unknown.runs()).runs())
        sums.unproven.addRange(start, count);
      const proven = [...agreed.runs(), ...renewed.map((start) => ({ start, count: 1 }))];
      for (const { start, count } of this.#withoutOverwritten(proven).runs())
        sums.unproven.deleteRange(start, count);
      sums.damaged.deleteRange(found.start, found.count);
      for (const block of damaged) if (!this.#isOverwritten(block)) sums.damaged.add(block);
    });
    if (!isStored || isForeign) {
      tally.unknownBytes += unknown.population * BLOCK_SIZE_BYTES;
      return;
    }
    if (
      before.badSectors > 0 &&
      !tally.findings.some((each) => each.kind === "sums-renewed" && each.disk === disk)
    )
      tally.findings.push(findingOf({ kind: "sums-renewed", disk }));
    const isUnconfirmed = ({ start, count }: BlockRun): boolean =>
      written === undefined || written.next(start - found.start, start - found.start + count) !== undefined;
    if ([...unknown.runs()].some(isUnconfirmed))
      addNote(
        tally,
        "some blocks got their first checksums without a comparison, so older damage there is not found",
      );
  }

  #isOverwritten(block: BlockIndex): boolean {
    return this.#disk.overwritten().some((blocks) => block < blocks.blockCount && blocks.has(block));
  }

  #withoutOverwritten(runs: Iterable<BlockRun>): BlockBitmap {
    const blocks = new BlockBitmap(this.#disk.sums.blockCount);
    for (const run of runs) {
      blocks.addRange(run.start, run.count);
      for (const overwritten of this.#disk.overwritten())
        for (const { start, count } of runsIn(overwritten, run)) blocks.deleteRange(start, count);
    }
    return blocks;
  }
}

/** `suspects`: the blocks that differ from their sums, cannot be read, or have no sum and are marked as damaged. */
export async function readAgainstSums(
  path: string,
  sums: SumFile,
  run: BlockRun,
  limits: { regionsMax: number; signal: AbortSignal },
): Promise<{ found: Slice; suspects: BlockIndex[] }> {
  const stored = new Slice(run);
  for (const part of sums.storedIn(run))
    if (!stored.add(part.start, sums.get(part), limits.regionsMax)) break;
  const reader = new SumReader(path, sums);
  const found = await Slice.read(reader, stored, limits).finally(() => reader.close());
  const suspects = [
    ...found.differing(stored).filter((block) => !sums.unknown.has(block)),
    ...found.unreadable(),
    ...blocksOf(sums.damaged, found).filter((block) => sums.unknown.has(block)),
  ];
  return { found, suspects: [...new Set(suspects)].sort((a, b) => a - b) };
}

type DiskAt = { domain: string; disk: string; path: string };

/** Keeps the present bytes of the blocks aside, unless they are zero. */
export async function keepPresentBytes(
  deps: KeepingDeps,
  { path, ...names }: DiskAt,
  blocks: Iterable<BlockIndex>,
): Promise<void> {
  const present = [...(await readBlocks(path, blocks))].map(([block, contents]) => ({ block, contents }));
  await keepBlocks(
    deps,
    { ...names, kind: "replaced" },
    present.filter(({ contents }) => sumOf(contents) !== SUM_ZERO),
  );
}

/** Keeps the present bytes of the blocks aside, and then writes the new ones. Does not flush. */
export async function replaceBlocks(
  deps: KeepingDeps,
  { file, ...disk }: DiskAt & { file: Pick<BlockStore, "sizeBytes" | "write"> },
  blocks: ReadonlyMap<BlockIndex, Uint8Array>,
): Promise<void> {
  await keepPresentBytes(deps, disk, blocks.keys());
  for (const [start, contents] of blocks) {
    const { offset, length } = byteRangeOf({ start, count: 1 }, file.sizeBytes);
    await file.write(offset, contents.subarray(0, length));
  }
}

/** Returns how many bytes were compared. Bit 0 of `written` is the slice's first block. */
function comparedBytesOf(slice: Slice, written: BlockBitmap): number {
  const skipped = slice.regions.flatMap(({ start, count }) => [
    ...runsIn(written, { start: start - slice.start, count }),
  ]);
  return slice.dataBytes - skipped.reduce((sum, { count }) => sum + count, 0) * BLOCK_SIZE_BYTES;
}

export function blocksOf(set: BlockBitmap, run: BlockRun): BlockIndex[] {
  return [...runsIn(set, run)].flatMap(({ start, count }) =>
    Array.from({ length: count }, (_, at) => start + at),
  );
}

export function* batchesOf<T>(blocks: readonly T[]): Generator<T[]> {
  for (let at = 0; at < blocks.length; at += NAMED_BLOCKS_MAX) yield blocks.slice(at, at + NAMED_BLOCKS_MAX);
}
