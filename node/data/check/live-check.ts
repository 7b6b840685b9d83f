/**
 * Reads the disks of one of this host's VMs against their own sums, in the blocks that the guest has not written here
 * (CHECKS.md §24.6). Only the check after an arrival mends: later, a missed write would look like damage.
 */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { VbdIndex } from "../../../protocol/messages.ts";
import { qcow2Names } from "../../../protocol/qcow2-names.ts";
import { isOffState } from "../../../protocol/travelling-state.ts";
import { BLOCK_SIZE_BYTES, type BlockIndex, type BlockRun, blockCountOf } from "../../../protocol/units.ts";
import { runsIn } from "../../../storage/blocks/replaced-blocks.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";
import { isOff } from "../../hypervisors/hypervisor.ts";
import type { DataDeps } from "../deps.ts";
import { isUnwritten } from "../domains/disks/vbd-identity.ts";
import { runningDisks } from "../snapshot/disks.ts";
import { wait } from "../transfer/stall-watch.ts";
import { addNote, type CheckResults } from "./check-results.ts";
import { countAsWritten, putBack, withClosedDisks } from "./conflicts.ts";
import { type Damage, damageDoubt } from "./doubts.ts";
import { addFinding } from "./findings.ts";
import { type KeepingDeps, type KeptBlock, keepBlocks } from "./kept-blocks.ts";
import { type LiveDeps, LiveWrites } from "./live-writes.ts";
import { SLICE_BLOCKS_MAX } from "./slice.ts";
import { batchesOf, blocksOf, readAgainstSums, replaceBlocks } from "./slice-check.ts";
import type { Pass } from "./stored-copy.ts";

export type LiveCheckDeps = LiveDeps & KeepingDeps & DataDeps<"self" | "log"> & { results: CheckResults };

/**
 * `overwritten`: the blocks that were marked as damaged, and that the guest has written since. `unread`: the marked blocks
 * of a disk whose writes are not known. They keep their marks.
 */
type Read = BlockRun & {
  readBytes: number;
  unknownBlocks: number;
  damage: Damage[];
  overwritten: BlockIndex[];
  unread: BlockIndex[];
};

const RETRY_MS = 500;
const WAS_READABLE = "these blocks are mended or overwritten now, but the guest may have read wrong data";
const UNMENDED = "the guest may read wrong data, and no host that answers has the right bytes";
const UNREAD = "an earlier check has found this damage, and nothing shows that it was overwritten since";

/** The VM has left this host, or has got other disks. */
class Gone extends Error {}

export class LiveCheck {
  readonly #deps: LiveCheckDeps;
  readonly #record: DomainRecord;
  readonly #pass: Pass;

  constructor(deps: LiveCheckDeps, record: DomainRecord, pass: Pass) {
    this.#deps = deps;
    this.#record = record;
    this.#pass = pass;
  }

  async run(): Promise<void> {
    const { results } = this.#deps;
    const { from, tally } = this.#pass;
    const { id: domain, vbds } = this.#record;
    const first = vbds.findIndex(({ name }) => name === from?.disk);
    try {
      for (const [vbd, { name }] of [...vbds.entries()].slice(Math.max(0, first)))
        await this.#checkDisk(vbd, name === from?.disk ? from.block : 0);
    } catch (error) {
      if (!(error instanceof Gone)) throw error;
      tally.problem = "the VM has moved, or has got other disks, during the check";
      return;
    }
    if (this.#arrival !== undefined) await results.update({ domain, kind: "live" }, { arrival: undefined });
  }

  get #arrival(): { hasRun: boolean } | undefined {
    const { id: domain, generation } = this.#record;
    const { arrival } = this.#deps.results.of({ domain, kind: "live" }) ?? {};
    return arrival?.generation === generation ? arrival : undefined;
  }

  async #checkDisk(vbd: VbdIndex, from: BlockIndex): Promise<void> {
    const { tally, onRead, reached } = this.#pass;
    const { name: disk, sizeBytes } = this.#record.vbds[vbd]!;
    for (let start = from, end = blockCountOf(sizeBytes); start < end; ) {
      const run = { start, count: Math.min(SLICE_BLOCKS_MAX, end - start) };
      const read = await this.#asJob((record, signal) => this.#read(record, vbd, run, signal));
      const unmended: BlockIndex[] = [];
      for (const damage of batchesOf(read.damage)) unmended.push(...(await this.#treat(vbd, damage)));
      await this.#noteExposed(disk, read.overwritten);
      addFinding(tally.findings, { kind: "damaged", disk, reason: UNMENDED }, unmended);
      addFinding(tally.findings, { kind: "damaged", disk, reason: UNREAD }, read.unread);
      if (read.damage.length + read.overwritten.length > 0)
        await this.#asJob((record) => markDamaged(this.#deps, record, { vbd, run: read, blocks: unmended }));
      tally.readBytes += read.readBytes;
      tally.unknownBytes += read.unknownBlocks * BLOCK_SIZE_BYTES;
      start += read.count;
      await reached({ disk, block: start }, { isUrgent: unmended.length > 0 });
      await onRead(read.readBytes);
    }
  }

  /** Reads the beginning of the run. Returns "again" if the VM was started or stopped meanwhile. */
  async #read(
    record: DomainRecord,
    vbd: VbdIndex,
    run: BlockRun,
    signal: AbortSignal,
  ): Promise<Read | "again"> {
    const { domains } = this.#deps;
    // A guest that has ended by itself leaves its disks open. Only closing them notices other programs' writes.
    if (isOffState(record.state)) await domains.exclusive(record.id, () => domains.closeLeft(record));
    const { name, path } = (await domains.vbds.filesOf(record))[vbd]!;
    const writes = new LiveWrites(this.#deps, record, vbd);
    const sums = await domains.vbds.sums.read(record.id, name);
    try {
      const marked = blocksOf(sums.damaged, run);
      let areWritesKnown = true;
      // Drop the checksums of blocks that the guest has written. That also removes them from `sums.damaged`.
      const forgetWritten = async (): Promise<void> => {
        const written = await writes.ofGeneration();
        areWritesKnown &&= written instanceof BlockBitmap;
        sums.forget(written instanceof BlockBitmap ? written : run);
        if (typeof written === "string" && writes.isCurrent)
          addNote(this.#pass.tally, `not read: ${written}`);
      };
      await forgetWritten();
      const limits = { regionsMax: this.#pass.regionsMax(), signal };
      const hasSums = unknownIn(sums, run) < run.count;
      const { found, suspects = [] } = hasSums ? await readAgainstSums(path, sums, run, limits) : {};
      const left = (): BlockIndex[] =>
        suspects.filter((block) => !sums.unknown.has(block) || sums.damaged.has(block));
      // Rule out guest writes, cheapest method first. After the last one, all writes that the read saw are known.
      for (const learnWrites of [() => writes.harvest(), () => writes.settle()]) {
        if (left().length === 0) break;
        await learnWrites();
        await forgetWritten();
      }
      if (!writes.isCurrent) return "again";
      const { start, count } = found ?? run;
      const unmarked = marked.filter((block) => block < start + count && !sums.damaged.has(block));
      return {
        start,
        count,
        readBytes: found?.dataBytes ?? 0,
        unknownBlocks: unknownIn(sums, { start, count }),
        damage: left().map((block) => ({
          block,
          sum: sums.get({ start: block, count: 1 })[0]!,
          liveSum: found!.sumOf(block),
        })),
        overwritten: areWritesKnown ? unmarked : [],
        unread: areWritesKnown ? [] : unmarked,
      };
    } finally {
      await sums.close();
    }
  }

  /** Repairs the blocks, or saves their correct data for `check --put-back`. Returns the blocks where both fail. */
  async #treat(vbd: VbdIndex, damage: readonly Damage[]): Promise<BlockIndex[]> {
    const { id: domain, vbds } = this.#record;
    const { name: disk } = vbds[vbd]!;
    const matching = await this.#pass.fetch({
      disk,
      wanted: new Map(damage.map(({ block, sum }) => [block, sum])),
    });
    const sound = damage.flatMap((each) => {
      const contents = matching.get(each.block);
      return contents === undefined ? [] : [{ ...each, contents }];
    });
    try {
      const isMended = sound.length > 0 && this.#arrival !== undefined && (await this.#mend(vbd, sound));
      await this.#pass.raise(
        damage
          .filter(({ block }) => !isMended || !matching.has(block))
          .map(({ block, sum, liveSum }) => damageDoubt({ disk, block, liveSum, otherSum: sum })),
      );
      if (!isMended) await keepBlocks(this.#deps, { domain, disk, kind: "live-damaged" }, sound);
    } catch (error) {
      const reason = "the guest may read wrong data, and the mend has failed";
      addFinding(
        this.#pass.tally.findings,
        { kind: "damaged", disk, reason },
        damage.map(({ block }) => block),
      );
      throw error;
    }
    return damage.map(({ block }) => block).filter((block) => !matching.has(block));
  }

  /** Writes the intact blocks to the live disk. Returns false if that is not safe now. */
  async #mend(vbd: VbdIndex, sound: readonly KeptBlock[]): Promise<boolean> {
    const { domains } = this.#deps;
    const present = await this.#present();
    const { name: disk } = present.vbds[vbd]!;
    const blocks = sound.map(({ block }) => block);
    if (isOffState(present.state))
      return withClosedDisks(this.#deps, present, async (record) => {
        if (!(await areUnwritten(this.#deps, record, disk, blocks))) return false;
        if (this.#arrival?.hasRun !== false) await this.#noteExposed(disk, blocks);
        await putBack(this.#deps, record, { disk, blocks: sound });
        if (this.#arrival?.hasRun === false)
          addFinding(this.#pass.tally.findings, { kind: "mended", disk }, blocks);
        return true;
      });
    // QEMU caches an image's tables, and would write the damaged ones back.
    if (qcow2Names(present).includes(disk)) return false;
    return this.#asJob(async (record) => {
      const attachment = domains.vbds.attachment(record.id);
      if (attachment?.points === undefined) return false;
      // The guest may have ended since its record was stored, and another program may have written since then.
      if (isOff((await domains.hypervisor(record.hypervisor).status(record.id)).state)) return false;
      const { path, sizeBytes } = (await domains.vbds.filesOf(record))[vbd]!;
      return runningDisks(attachment).hold(async () => {
        if (attachment.untrusted()[vbd] !== undefined) return false;
        // Store the alarm first: after the mend, nothing else shows the damage.
        await this.#noteExposed(disk, blocks);
        const write = (offset: number, data: Uint8Array) =>
          attachment.points!.writeIfUnwritten(vbd, offset, data);
        const target = { domain: record.id, disk, path, file: { sizeBytes, write } };
        await replaceBlocks(
          this.#deps,
          target,
          new Map(sound.map(({ block, contents }) => [block, contents])),
        );
        await attachment.flush();
        return true;
      });
    });
  }

  /** Warns that the guest may have read damage. Reads are not tracked, so only the operator can clear the warning. */
  async #noteExposed(disk: string, blocks: readonly BlockIndex[]): Promise<void> {
    if (blocks.length === 0) return;
    const { results, log } = this.#deps;
    const copy = { domain: this.#record.id, kind: "live" } as const;
    const exposed = [...(results.of(copy)?.exposed ?? [])];
    addFinding(exposed, { kind: "live-damaged", disk, reason: WAS_READABLE }, blocks);
    log.error("a guest may have read damaged blocks", { domain: copy.domain, disk, blocks: blocks.length });
    await results.update(copy, { exposed });
  }

  /** Runs `work` as a job. Waits while a command or migration uses the disks, and retries if one interrupts it. */
  async #asJob<T>(work: (record: DomainRecord, signal: AbortSignal) => Promise<T | "again">): Promise<T> {
    const { jobs } = this.#deps.domains;
    for (; ; await wait(RETRY_MS, this.#pass.signal)) {
      this.#pass.signal.throwIfAborted();
      if (jobs.obstacle(await this.#present(), "check") !== undefined) continue;
      const outcome = await jobs.run(this.#record, "check", async ({ signal }) =>
        work(await this.#present(), AbortSignal.any([signal, this.#pass.signal])).catch((error: unknown) => {
          if (signal.aborted) return "again" as const;
          throw error;
        }),
      );
      if (outcome !== "again") return outcome;
    }
  }

  /** Returns the VM's present record. Throws `Gone`. */
  async #present(): Promise<DomainRecord> {
    const { id, generation, vbds } = this.#record;
    const record = await this.#deps.metadata.domains.get(id);
    if (record?.owner !== this.#deps.self || record.generation !== generation) throw new Gone();
    const isThere = ({ name, sizeBytes }: (typeof vbds)[number], vbd: VbdIndex): boolean =>
      record.vbds[vbd]?.name === name && record.vbds[vbd].sizeBytes >= sizeBytes;
    if (!vbds.every(isThere)) throw new Gone();
    return record;
  }
}

/** Accepts the live blocks that could not be mended: they count as written. Returns them for each disk. */
export async function acceptDamaged(deps: LiveDeps, record: DomainRecord): Promise<BlockBitmap[]> {
  const accepted: BlockBitmap[] = [];
  for (const [vbd, { name }] of record.vbds.entries()) {
    const sums = await deps.domains.vbds.sums.read(record.id, name);
    await sums.close();
    accepted.push(sums.damaged);
    if (sums.damaged.population === 0) continue;
    await countAsWritten(deps, record, name, [...sums.damaged]);
    const run = { start: 0, count: sums.blockCount };
    await deps.domains.jobs.run(record, "check", () => markDamaged(deps, record, { vbd, run, blocks: [] }));
  }
  return accepted;
}

/**
 * True if it is certain that neither the guest nor another program has written these blocks of a closed disk. For a device,
 * that is not certain after a reboot. The caller holds the VM's lock.
 */
async function areUnwritten(
  deps: LiveDeps,
  record: DomainRecord,
  disk: string,
  blocks: readonly BlockIndex[],
): Promise<boolean> {
  const vbd = record.vbds.findIndex(({ name }) => name === disk);
  const file = (await deps.domains.vbds.vbdsOf(record))[vbd];
  if (file === undefined || !(await isUnwritten(file))) return false;
  const written = await new LiveWrites(deps, record, vbd).ofGeneration({ isLocked: true });
  return written instanceof BlockBitmap && !blocks.some((block) => written.has(block));
}

/** Marks exactly these blocks of the run as damaged. */
async function markDamaged(
  { domains }: LiveDeps,
  record: DomainRecord,
  { vbd, run, blocks }: { vbd: VbdIndex; run: BlockRun; blocks: readonly BlockIndex[] },
): Promise<void> {
  const sums = await domains.vbds.sums.edit(record.id);
  try {
    const { damaged } = sums.of((await domains.vbds.vbdsOf(record))[vbd]!);
    damaged.deleteRange(run.start, run.count);
    for (const block of blocks) damaged.add(block);
    await sums.store();
  } finally {
    await sums.close();
  }
}

function unknownIn({ unknown }: SumFile, run: BlockRun): number {
  return [...runsIn(unknown, run)].reduce((sum, { count }) => sum + count, 0);
}
