/**
 * Sends one recovery point to a replica on another host:
 *
 *    connect ──▶ find what the replica lacks ──▶ copy a snapshot (`snapshot/take.ts`) ──▶ `point` ──▶ `whole`
 *
 * The other host keeps its last complete recovery point until the new one is durable (`point-reception.ts`).
 */

import { randomUUID } from "node:crypto";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { HashDescent, type HashRequest } from "../../../protocol/hash-descent.ts";
import { chooseSyncMethod, isSuspicious } from "../../../protocol/ladder.ts";
import { BLOCKS_PER_MESSAGE_MAX, POINTS_PROTOCOL, PROTOCOL_VERSION } from "../../../protocol/limits.ts";
import type { Choice, CopyAtDestination, Schedule, VbdIndex } from "../../../protocol/messages.ts";
import { isSamePoint } from "../../../protocol/points/kept.ts";
import { HOLE_BLOCKS_MAX, type Point, stateAt } from "../../../protocol/points/messages.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { allocatedNonZeroBlocks, digestsOf } from "../../../storage/blocks/digests.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord, ReplicationRecord } from "../../../storage/metadata/records.ts";
import { untilAborted } from "../../../storage/turns.ts";
import type { FaultPoints } from "../../errors/fault-points.ts";
import { dataBytesOf } from "../../hypervisors/kernel/data-bytes.ts";
import type { SpareCores } from "../../system/spare-cores.ts";
import { fits } from "../attachment/writes-since.ts";
import { readGenerationLog } from "../domains/disks/stored-log.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Freezer } from "../quiesce/freezer.ts";
import { copySnapshot, type SnapshotDeps } from "../snapshot/take.ts";
import { type ComparisonGuard, differingDigests, type GuardDeps } from "../transfer/block-reader.ts";
import { bytesOf } from "../transfer/block-sets.ts";
import { codec } from "../transfer/codec.ts";
import { BulkConnection, type BulkDeps } from "../transfer/connection.ts";
import type { CopyTarget } from "../transfer/copy.ts";
import { Packer } from "../transfer/packing/packer.ts";
import type { RateLimiter } from "../transfer/rate-limiter.ts";
import { Several } from "../transfer/several.ts";
import type { LackingCopies, LackingCopy } from "./lacking-copies.ts";
import { PointTalk } from "./point-talk.ts";

export type OutgoingPointDeps = SnapshotDeps &
  GuardDeps &
  BulkDeps & {
    domains: Pick<HostDomains, "describe" | "vbds">;
    metadata: Metadata;
    cores: SpareCores;
    faults: FaultPoints;
    freezer: Pick<Freezer, "refuseWithout">;
    /** The address of the host's data listener. Throws if the host is unknown. */
    addressOf(host: string): Promise<string>;
  };

/** The recovery point to send, and its receiver. */
export type PointRequest = {
  domain: DomainRecord;
  protection: ReplicationRecord;
  limiter: RateLimiter;
  /** All schedules of the VM, for the other host to know. */
  schedules?: readonly Schedule[];
  choices?: readonly Choice[];
  /** Returns the blocks that were written since a point of the other host: see `PointSources.since`. */
  since?(point: Point, written: readonly BlockBitmap[]): Promise<readonly BlockBitmap[] | undefined>;
  /** Freeze the guest's file systems for the snapshot. */
  quiesce?: boolean;
};

type Accepted = { session: string; copies: readonly CopyAtDestination[] };

/**
 * If the replica lacks more than this, blocks are sent before the snapshot, so that the snapshot has to preserve only a
 * few overwritten blocks.
 */
const SNAPSHOT_BYTES_MAX = 2 * 2 ** 30;
const SHIPMENTS_MAX = 16;
const REQUESTS_MAX = 4;

/** `bytesPerSecond` is undefined until this many bytes were sent. */
const MEASURED_BYTES_MIN = 256 << 10;

export class OutgoingPoint {
  /** Why the guest's file systems were not frozen for the snapshot, although that was wanted. */
  notFrozen: string | undefined;
  readonly #deps: OutgoingPointDeps;
  readonly #request: PointRequest;
  readonly #ended = new AbortController();
  #lacking: LackingCopy | undefined;
  #talk: PointTalk | undefined;
  #guard: ComparisonGuard | undefined;
  #ticket = 0;
  #sent: { bytes: number; fromMs: number; untilMs: number } | undefined;

  constructor(deps: OutgoingPointDeps, request: PointRequest) {
    this.#deps = deps;
    this.#request = request;
  }

  /** How much the replica lacks; undefined as long as that is not known. */
  get leftBytes(): number | undefined {
    return this.#lacking && bytesOf(this.#lacking.blocks);
  }

  /** How fast the other host gets the blocks; undefined if too little was sent to tell. */
  get bytesPerSecond(): number | undefined {
    const { bytes = 0, fromMs = 0, untilMs = 0 } = this.#sent ?? {};
    return bytes < MEASURED_BYTES_MIN ? undefined : (bytes * 1000) / Math.max(1, untilMs - fromMs);
  }

  /** Ends the attempt. `send` then rejects with this error. */
  end(error: Error): void {
    this.#ended.abort(error);
    this.#talk?.end(error);
  }

  /**
   * Asks whether the other host would keep a replica, which makes that host create the replica's files. Returns the
   * host's abilities. Throws as `send` does.
   */
  greet(): Promise<readonly string[]> {
    return this.#connected(async ({ abilities }) => abilities);
  }

  /**
   * Sends the point. Resolves with the point and the replica's state when the other host has it durably. `nextNumber`
   * is called just before the snapshot, so that attempts which do not reach the other host use no numbers. Throws
   * PointRefused, NetworkError, and errors of the disks.
   */
  async send(
    copies: LackingCopies,
    nextNumber: () => Promise<number>,
  ): Promise<{ point: Point; state: string }> {
    const { domain, protection, schedules, choices, quiesce } = this.#request;
    const { host } = protection;
    const { generation } = domain;
    return this.#connected(async (talk, accepted, { allocate }) => {
      if (schedules) await talk.tell({ type: "schedules", domain: domain.id, generation, schedules });
      if (choices) await talk.tell({ type: "choices", choices });
      return copies.disks.hold(async () => {
        this.#ended.signal.throwIfAborted();
        const lacking =
          copies.of(host, accepted.session) ?? (await this.#findLacking(talk, copies, accepted));
        this.#lacking = lacking;
        const point = { generation, number: 0, atMs: 0 };
        const { isFrozen, notFrozen } = await copySnapshot(this.#deps, copies.disks, {
          domain,
          quiesce,
          lacking,
          target: { ...this.#targetOf(talk), allocate },
          snapshotBytesMax: SNAPSHOT_BYTES_MAX,
          before: async () => {
            point.number = await nextNumber();
          },
          atInstant: (atMs) => {
            point.atMs = atMs;
            copies.noteSnapshot(host, point);
            return undefined;
          },
        });
        this.notFrozen = notFrozen;
        if (isFrozen) await talk.tell({ type: "frozen" });
        await talk.point({ type: "point", ...point });
        const state = stateAt(accepted.session, point);
        copies.note(host, { ...lacking, state });
        copies.noteWhole(host);
        return { point, state };
      });
    });
  }

  async #connected<T>(
    work: (talk: PointTalk, accepted: Accepted, bulk: BulkConnection) => Promise<T>,
  ): Promise<T> {
    const { domains, addressOf, clock, cores } = this.#deps;
    const { domain, protection, limiter } = this.#request;
    const { signal } = this.#ended;
    const bulk = await BulkConnection.dial(this.#deps, await addressOf(protection.host), signal);
    try {
      const transfer = { limiter, leftBytes: () => this.leftBytes ?? 0 };
      const channel = bulk.sending(await bulk.open(POINTS_PROTOCOL, signal), transfer);
      const packer = new Packer({ clock, cores, limiter, codec });
      const talk = new PointTalk(channel, {
        vbdSizesBytes: domain.vbds.map(({ sizeBytes }) => sizeBytes),
        pack: (frame) => packer.pack(frame, bulk),
        hasLanes: () => bulk.lanes.hasLanes,
        peerHas: (abilities) => packer.peerHas(abilities),
      });
      this.#talk = talk;
      bulk.onStall = (error) => talk.end(error);
      const files = await domains.vbds.filesOf(domain);
      const accepted = await talk.begin({
        type: "begin",
        version: PROTOCOL_VERSION,
        migration: randomUUID(),
        generation: domain.generation,
        domain: domains.describe(domain),
        dataBytes: await dataBytesOf(files),
      });
      return await work(talk, accepted, bulk);
    } finally {
      await bulk.close();
    }
  }

  /** Finds out what the replica lacks, if that is not known from the last point. */
  async #findLacking(talk: PointTalk, copies: LackingCopies, accepted: Accepted): Promise<LackingCopy> {
    const { domain, protection } = this.#request;
    const written = () => copies.generation.written();
    this.#guard = this.#deps.guardComparison?.({ domain, host: protection.host, written });
    const writes = copies.disks.writes.track();
    try {
      const lacking = {
        state: accepted.session,
        writes,
        blocks: await this.#differences(talk, copies, accepted),
      };
      copies.note(protection.host, lacking);
      return lacking;
    } catch (error) {
      writes.stop();
      throw error;
    } finally {
      await this.#guard?.close();
    }
  }

  /** Returns the blocks in which the replica may differ from the disks, apart from writes after this call began. */
  async #differences(
    talk: PointTalk,
    { disks, generation: writes }: LackingCopies,
    { session: state, copies: found }: Accepted,
  ): Promise<BlockBitmap[]> {
    const { domain, protection } = this.#request;
    const { point } = protection;
    const written = writes.written();
    const untrusted = writes.untrusted();
    const log = await readGenerationLog(this.#deps.metadata, domain);
    const isOfThisStay = protection.state === state && point?.generation === domain.generation;
    const own = await this.#ownBlocksOf(talk);
    const held = talk.ownBlocks;
    const sinceHeld = held && (await this.#request.since?.(held.since, written));
    const blocks: BlockBitmap[] = [];
    for (const [vbd, copy] of found.entries()) {
      const store = disks.store(vbd);
      const later = sinceHeld && fits(sinceHeld, domain) ? sinceHeld[vbd] : undefined;
      if (later !== undefined && copy.kind !== "none" && !isSuspicious(later)) {
        // An interrupted point has overwritten these blocks, so most of them need not be sent again.
        const overwritten = held!.blocks[vbd]!;
        later.subtract(overwritten);
        later.union(await this.#compare(talk, vbd, store, overwritten));
        blocks.push(later);
        continue;
      }
      // Ignore `own` if the replica's file is gone: hosts of earlier versions report their own writes even then.
      if (own !== undefined && copy.kind !== "none" && untrusted[vbd] === undefined) {
        const either = own.blocks[vbd]!;
        either.union(written[vbd]!);
        blocks.push(own.isTight ? either : await this.#compare(talk, vbd, store, either));
        continue;
      }
      if (isOfThisStay && untrusted[vbd] === undefined) {
        // The replica is at a point of this generation, so only blocks written in this generation can differ. Compare
        // those.
        blocks.push(await this.#compare(talk, vbd, store, written[vbd]!));
        continue;
      }
      const since = copy.kind === "replica" ? log.since(copy.generation)?.[vbd] : undefined;
      since?.union(written[vbd]!);
      const { generation } = domain;
      const { rung } = chooseSyncMethod({ copy, generation, since, untrusted: untrusted[vbd] });
      if (rung === "bitmaps") blocks.push(since!);
      else if (rung === "hashes") blocks.push(await this.#compare(talk, vbd, store));
      else {
        const allocated = await allocatedNonZeroBlocks(store);
        blocks.push(allocated ?? BlockBitmap.full(blockCountOf(store.sizeBytes)));
      }
    }
    return blocks;
  }

  /**
   * Returns the blocks that the other host wrote after some point, while it still owned the VM. Undefined unless this
   * host adopted the VM from that same point.
   */
  async #ownBlocksOf({ ownBlocks }: PointTalk): Promise<PointTalk["ownBlocks"]> {
    const { domain, protection } = this.#request;
    const origin = ownBlocks && (await this.#deps.metadata.terms.get(domain.id))?.origin;
    const isOfBoth = origin?.generation === domain.generation && origin.source === protection.host;
    return isOfBoth && isSamePoint(origin.point, ownBlocks?.since) ? ownBlocks : undefined;
  }

  /** Returns the blocks that differ. `only`: the blocks that may differ, if that is known. */
  async #compare(
    talk: PointTalk,
    vbd: VbdIndex,
    store: BlockStore,
    only?: BlockBitmap,
  ): Promise<BlockBitmap> {
    const descent = new HashDescent(blockCountOf(store.sizeBytes), only);
    const comparing = new Several();
    while (!descent.isDone) {
      for (const question of descent.ask(REQUESTS_MAX)) {
        const { level, start } = question;
        const found = this.#differing(talk, vbd, store, question);
        comparing.add(found.then((differing) => descent.compared(level, start, differing)));
      }
      // Each answer may lead to new requests.
      await comparing.next();
    }
    if (only !== undefined) descent.differing.intersect(only);
    return descent.differing;
  }

  async #differing(
    talk: PointTalk,
    vbd: VbdIndex,
    store: BlockStore,
    question: HashRequest,
  ): Promise<number[]> {
    const [theirs, ours] = await Promise.all([
      talk.hashes({ type: "ask-hashes", vbd, ...question }),
      digestsOf(store, question),
    ]);
    const differing = differingDigests(ours, theirs, question.start);
    const guarded = this.#guard?.toSend(store, { ...question, vbd, digests: theirs, differing });
    return guarded === undefined ? differing : untilAborted(guarded, this.#ended.signal);
  }

  /** Returns the other host as the target of a copy. */
  #targetOf(talk: PointTalk): CopyTarget {
    const { limiter } = this.#request;
    const { clock, faults } = this.#deps;
    const meter = { bytes: 0, fromMs: Infinity, untilMs: 0 };
    this.#sent = meter;
    return {
      piecesAtOnce: SHIPMENTS_MAX,
      blocksMax: () => limiter.pieceBytesMax / BLOCK_SIZE_BYTES,
      ...(talk.abilities.includes("holes") && { holeBlocksMax: HOLE_BLOCKS_MAX }),
      beforeRead: () => {
        meter.fromMs = Math.min(meter.fromMs, clock.nowMs());
        return faults.point("source-point-sending");
      },
      // `end` must interrupt this wait, which can be long with a low rate limit.
      beforeWrite: (bytes) => untilAborted(Promise.resolve(limiter.take(bytes)), this.#ended.signal),
      write: async (vbd, piece) => {
        const ticket = ++this.#ticket;
        const [run] = piece.zeroes;
        if (run !== undefined && run.count > BLOCKS_PER_MESSAGE_MAX)
          return talk.blocks({ type: "hole", ticket, vbd, run });
        const { length } = piece.data;
        await talk.blocks({ type: "blocks", ticket, purpose: "precopy", vbd, ...piece });
        meter.bytes += length;
        meter.untilMs = clock.nowMs();
      },
    };
  }
}
