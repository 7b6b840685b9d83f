/**
 * Compares a slice of another host's copy with the live disk, for the blocks that were not written since (CHECKS.md
 * §24.1). The disk is read beside the guest, without a snapshot, so a block that differs is only a suspect at first.
 */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { isSamePoint } from "../../../protocol/points/kept.ts";
import { type BlockIndex, type BlockRun, blockCountOf } from "../../../protocol/units.ts";
import { runsIn } from "../../../storage/blocks/replaced-blocks.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { SUM_UNKNOWN } from "../../../storage/sums/block-sum.ts";
import { SumReader } from "../../../storage/sums/sum-reader.ts";
import { textOfBitmap } from "../../../storage/sums/sum-seal.ts";
import { readGenerationLog } from "../domains/disks/stored-log.ts";
import { type LiveDeps, LiveWrites } from "./live-writes.ts";
import { type Answer, NAMED_BLOCKS_MAX, type Params } from "./requests.ts";
import { REGION_BLOCKS, Slice } from "./slice.ts";

type Refusal = Extract<Answer<"compare">, { reason: string }>;
type Asked = Params<"compare"> & { host: string; record: DomainRecord; signal: AbortSignal };

/** The caller runs this as a job of the VM. */
export async function compareWithLive(deps: LiveDeps, asked: Asked): Promise<Answer<"compare">> {
  const { domains } = deps;
  const { record, disk, regionsMax, signal } = asked;
  const copy = Slice.decode(asked.slice);
  const files = await domains.vbds.filesOf(record);
  const vbd = files.findIndex(({ name, sizeBytes }) => name === disk && copy.end <= blockCountOf(sizeBytes));
  if (vbd < 0) return lasting(`the VM no longer has this disk ${disk}`);
  const writes = new LiveWrites(deps, record, vbd);
  let written = await writtenSince(deps, asked, writes);
  if (!(written instanceof BlockBitmap)) return written;

  const reader = new SumReader(files[vbd]!.path, files[vbd]!);
  const live = await Slice.read(reader, copy, { regionsMax, signal }).finally(() => reader.close());
  let suspects = live.differing(copy).filter((block) => copy.sumOf(block) !== SUM_UNKNOWN);
  const unwritten = (blocks: BlockBitmap): BlockIndex[] => suspects.filter((block) => !blocks.has(block));
  // Rule out guest writes, cheapest method first. After the last one, all writes that the read saw are known.
  for (const learnWrites of [() => writes.harvest(), () => writes.settle()]) {
    if (unwritten(written).length === 0) break;
    await learnWrites();
    written = await writtenSince(deps, asked, writes);
    if (!(written instanceof BlockBitmap)) return written;
  }
  suspects = unwritten(written);
  const tooMany = suspects[NAMED_BLOCKS_MAX];
  if (tooMany !== undefined) live.count = tooMany - (tooMany % REGION_BLOCKS) - live.start;
  suspects = suspects.filter((block) => block < live.end);
  const differing = suspects.map((block) => ({ block, sum: live.sumOf(block) }));
  const own = await writes.ownSums(differing);
  return {
    count: live.count,
    readBytes: live.dataBytes,
    written: textOfBitmap(partOf(written, live)),
    differing: differing.map(({ block, sum }, index) => {
      const { sum: stored, isProven } = own[index]!;
      return { block, sum, isLiveDamaged: sum === SUM_UNKNOWN || stored === copy.sumOf(block), isProven };
    }),
  };
}

/** Returns the blocks of the disk that were written since the copy's state, as far as they are known now. */
async function writtenSince(
  { metadata, replication }: LiveDeps,
  { record, host, state: { generation, point } }: Asked,
  writes: LiveWrites,
): Promise<BlockBitmap | Refusal> {
  const exact = point && (await replication.since(record, host, point))?.[writes.vbd];
  if (exact !== undefined)
    return writes.isCurrent ? exact : passing("the VM was started or stopped meanwhile");
  // Accept only a state that this host has recorded, because the answer reveals the blocks' contents.
  const sent = (await metadata.replications.list(record.id)).find((each) => each.host === host)?.point;
  if (point !== undefined && !isSamePoint(point, sent)) {
    const reason = "the VM's host does not know what was written since this point";
    return { reason, isPassing: point.generation === record.generation };
  }
  const isRecorded =
    point !== undefined || (await metadata.replicas.get(record.id, host))?.generation === generation;
  const log = await readGenerationLog(metadata, record);
  const blocks = log.since(point === undefined ? generation : point.generation - 1)?.[writes.vbd];
  if (!isRecorded || blocks === undefined)
    return lasting("the VM's host does not know what was written since");
  const present = await writes.ofGeneration();
  if (!writes.isCurrent) return passing("the VM was started or stopped meanwhile");
  if (typeof present === "string") return lasting(present);
  if (present.blockCount > blocks.blockCount) blocks.grow(present.blockCount, { isSet: true });
  blocks.union(present);
  return blocks.population < blocks.blockCount ? blocks : lasting("every block counts as written since");
}

/** Returns the run's part of the set, counted from the run's start. */
function partOf(blocks: BlockBitmap, run: BlockRun): BlockBitmap {
  const part = new BlockBitmap(run.count);
  for (const { start, count } of runsIn(blocks, run)) part.addRange(start - run.start, count);
  return part;
}

function passing(reason: string): Refusal {
  return { reason, isPassing: true };
}

function lasting(reason: string): Refusal {
  return { reason, isPassing: false };
}
