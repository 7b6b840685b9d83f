/** Checks an undo log: its records against their checksums, and its blocks against the sums that the replica had. */

import { open } from "node:fs/promises";
import { setImmediate } from "node:timers/promises";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { StorageError } from "../../../storage/errors.ts";
import { linuxCalls } from "../../../storage/files/linux.ts";
import { unlessMissing } from "../../../storage/files/missing.ts";
import type { SharedLog } from "../../../storage/logs/open-undo-logs.ts";
import type { UndoLog } from "../../../storage/logs/undo-log.ts";
import { SUM_UNKNOWN, sumsOf } from "../../../storage/sums/block-sum.ts";
import { addFinding, findingOf } from "./findings.ts";
import { REGION_BLOCKS, REGION_BYTES } from "./slice.ts";
import type { Pass } from "./stored-copy.ts";

/** `point` is absent for the log that leads back to the newest point. */
type Subject = { disk: string; point?: string };

export type CheckedLog = Subject & {
  path: string;
  blocksMin: number;
  /** Returns "dropped" if the point is no longer kept. */
  open(): Promise<SharedLog | "dropped" | "missing">;
};

/** By disk: the damaged blocks of the point that was checked last. An older point has them too, unless its log has its own. */
export type InheritedDamage = Map<string, BlockBitmap>;

/** Call this for the newest log first. Returns false if the log is unusable: all older points are lost with it. */
export async function checkUndoLog(
  pass: Pass,
  { path, blocksMin, open, ...subject }: CheckedLog,
  inherited: InheritedDamage,
): Promise<boolean> {
  const lost = (how: string): false => {
    const reason = `its undo log ${how}, so this point and all older ones are lost`;
    pass.tally.findings.push(findingOf({ kind: "damaged", ...subject, reason }));
    return false;
  };
  try {
    await dropCached(path);
    const shared = await open();
    if (typeof shared === "string") return shared === "dropped" || lost("is missing");
    try {
      const damaged = await damagedBlocks(pass, shared.log);
      const { blocks: own } = shared.log;
      const newer = inherited.get(subject.disk) ?? new BlockBitmap(0);
      // An empty log does not know the disk's size.
      damaged.grow(Math.max(damaged.blockCount, newer.blockCount), { isSet: false });
      for (const block of newer) if (block >= own.blockCount || !own.has(block)) damaged.add(block);
      inherited.set(subject.disk, damaged);
      addFinding(pass.tally.findings, { kind: "damaged", ...subject }, damaged);
      await shared.log.verify(blocksMin);
      return true;
    } finally {
      await shared.release();
    }
  } catch (error) {
    if (!(error instanceof StorageError) || !["STORAGE_CORRUPT", "STORAGE_IO"].includes(error.code))
      throw error;
    pass.tally.findings = pass.tally.findings.filter(
      ({ point }) => point === undefined || point !== subject.point,
    );
    return lost("fails its checksums");
  }
}

async function damagedBlocks({ tally, onRead }: Pass, log: UndoLog): Promise<BlockBitmap> {
  const buffer = Buffer.allocUnsafe(REGION_BYTES);
  const damaged = new BlockBitmap(log.blocks.blockCount);
  for (let run = log.blocks.nextRun(0, REGION_BLOCKS); run !== undefined; ) {
    const { start, count } = run;
    // The log of an arriving point may have grown meanwhile.
    damaged.grow(log.blocks.blockCount, { isSet: false });
    const contents = buffer.subarray(0, count * BLOCK_SIZE_BYTES);
    log.read(run, contents);
    const found = sumsOf(contents);
    for (const [at, sum] of log.sums(run).entries())
      if (sum !== SUM_UNKNOWN && sum !== found[at]) damaged.add(start + at);
    tally.readBytes += contents.length;
    await onRead(contents.length);
    await setImmediate();
    run = log.blocks.nextRun(start + count, REGION_BLOCKS);
  }
  return damaged;
}

/** A cached page would hide damage on the disk. */
async function dropCached(path: string): Promise<void> {
  const file = await open(path, "r").catch(unlessMissing);
  if (file === undefined) return;
  try {
    await linuxCalls()?.dropCachedLater(file.fd, { offset: 0, length: (await file.stat()).size });
  } finally {
    await file.close();
  }
}
