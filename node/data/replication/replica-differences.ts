/**
 * Says in which blocks a replica differs from the VM's disks, or may differ, if that is not known from the last point
 * (POINTS.md §22.2). Reads no block.
 */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { chooseSyncMethod, isSuspicious } from "../../../protocol/ladder.ts";
import type { CopyAtDestination, Point, VbdIndex } from "../../../protocol/messages.ts";
import { isSamePoint } from "../../../protocol/points/kept.ts";
import { blockCountOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { knownZeroes } from "../../../storage/blocks/zero-parts.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord, ReplicationRecord } from "../../../storage/metadata/records.ts";
import { fits } from "../attachment/writes-since.ts";
import { readGenerationLog } from "../domains/disks/stored-log.ts";
import type { LackingCopies } from "./lacking-copies.ts";
import type { PointTalk } from "./point-talk.ts";

/** The answer of the replica's host to `begin`. `session` names the replica's state. */
export type Accepted = { session: string; copies: readonly CopyAtDestination[] };

export type DifferencesRequest = {
  domain: DomainRecord;
  protection: ReplicationRecord;
  /** Returns the blocks that were written since a point of the other host: see `PointSources.since`. */
  since?(point: Point, written: readonly BlockBitmap[]): Promise<readonly BlockBitmap[] | undefined>;
};

/** `lacking`: the blocks to send. `unsure`: those to compare first, and why. */
export type DiskDifference = { lacking?: BlockBitmap; unsure?: { blocks: BlockBitmap; reason: string } };

type Facts = {
  metadata: Metadata;
  copies: LackingCopies;
  stores: readonly BlockStore[];
  accepted: Accepted;
  held: PointTalk["ownBlocks"];
  signal: AbortSignal;
};

/** The result leaves out the writes that no harvest had reported when this call began. */
export async function differencesOf(request: DifferencesRequest, facts: Facts): Promise<DiskDifference[]> {
  const { domain, protection } = request;
  const { metadata, copies, stores, accepted, held, signal } = facts;
  const { generation } = domain;
  const written = copies.generation.written();
  const untrusted = copies.generation.untrusted();
  const log = await readGenerationLog(metadata, domain);
  const isAtOurPoint = protection.state === accepted.session && protection.point?.generation === generation;
  const own = await ownBlocksOf(request, facts);
  const sinceHeld = held && (await request.since?.(held.since, written));
  const ofDisk = async (copy: CopyAtDestination, vbd: VbdIndex): Promise<DiskDifference> => {
    const store = stores[vbd]!;
    if (copy.kind === "none") return { lacking: await allocatedBlocks(store, signal) };
    const later = sinceHeld && fits(sinceHeld, domain) ? sinceHeld[vbd] : undefined;
    if (later !== undefined && !isSuspicious(later)) {
      // Most of the overwritten blocks need not be sent again.
      const blocks = held!.blocks[vbd]!;
      later.subtract(blocks);
      return { lacking: later, unsure: { blocks, reason: "an interrupted point has overwritten them" } };
    }
    if (own !== undefined && untrusted[vbd] === undefined) {
      const either = own.blocks[vbd]!;
      either.union(written[vbd]!);
      if (own.isTight) return { lacking: either };
      return { unsure: { blocks: either, reason: "the VM was taken over from that host" } };
    }
    const untracked = `some writes were not tracked: ${untrusted[vbd] ?? copies.disks.writes.lostBecause}`;
    // The replica is at a point of this generation, so only blocks written in this generation can differ.
    if (isAtOurPoint && untrusted[vbd] === undefined)
      return { unsure: { blocks: written[vbd]!.clone(), reason: untracked } };
    const since = copy.kind === "replica" ? log.since(copy.generation)?.[vbd] : undefined;
    since?.union(written[vbd]!);
    const { rung, reason } = chooseSyncMethod({ copy, generation, since, untrusted: untrusted[vbd] });
    if (rung === "bitmaps") return { lacking: since! };
    const blocks = BlockBitmap.full(blockCountOf(store.sizeBytes));
    return { unsure: { blocks, reason: isAtOurPoint ? untracked : reason } };
  };
  const differences: DiskDifference[] = [];
  for (const [vbd, copy] of accepted.copies.entries()) differences.push(await ofDisk(copy, vbd));
  return differences;
}

/**
 * Returns the blocks that the other host wrote after some point, while it still owned the VM. Undefined unless this
 * host adopted the VM from that same point.
 */
async function ownBlocksOf(
  { domain, protection }: DifferencesRequest,
  { metadata, held: ownBlocks }: Facts,
): Promise<PointTalk["ownBlocks"]> {
  const origin = ownBlocks && (await metadata.terms.get(domain.id))?.origin;
  const isOfBoth = origin?.generation === domain.generation && origin.source === protection.host;
  return isOfBoth && isSamePoint(origin.point, ownBlocks?.since) ? ownBlocks : undefined;
}

/** Returns the blocks that may have data. Those that are zero all the same are found when they are sent. */
async function allocatedBlocks(store: BlockStore, signal: AbortSignal): Promise<BlockBitmap> {
  const blocks = new BlockBitmap(blockCountOf(store.sizeBytes));
  for await (const { isZero, start, count } of knownZeroes(store, { start: 0, count: blocks.blockCount })) {
    signal.throwIfAborted();
    if (!isZero) blocks.addRange(start, count);
  }
  return blocks;
}
