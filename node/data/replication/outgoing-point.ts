/**
 * Brings another host's copy of a running domain to a new point:
 *
 *    find what the copy lacks ──▶ while that is much: send it as it is ──▶ take the cut ──▶ send from the cut ──▶ whole
 *                                 the guest writes on, and this repeats    one instant of all vbds
 *
 * Only the cut is consistent, and the other host keeps its last whole point until the new one is complete. The guest never
 * waits for the link.
 */

import { randomUUID } from "node:crypto";
import { statfs } from "node:fs/promises";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { HashDescent, type HashQuestion } from "../../../protocol/hash-descent.ts";
import { chooseRung } from "../../../protocol/ladder.ts";
import { BLOCKS_PER_MESSAGE_MAX, POINTS_PROTOCOL, PROTOCOL_VERSION } from "../../../protocol/limits.ts";
import type { CopyAtDestination, Schedule, VbdIndex } from "../../../protocol/messages.ts";
import { isSamePoint } from "../../../protocol/points/kept.ts";
import { type Point, stateAt } from "../../../protocol/points/messages.ts";
import { BLOCK_SIZE_BYTES, type BlockRun, blockCountOf } from "../../../protocol/units.ts";
import type { BlockStore, Completion } from "../../../storage/blocks/block-store.ts";
import { allocatedNonZeroBlocks, digestsOf } from "../../../storage/blocks/digests.ts";
import { occupiedBytes } from "../../../storage/files/path-size.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord, ProtectionRecord } from "../../../storage/metadata/records.ts";
import { untilAborted } from "../../../storage/turns.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import type { Connection, Network } from "../../network/network.ts";
import type { Clock } from "../../system/clock.ts";
import type { FaultPoints } from "../../system/fault-points.ts";
import type { SpareCores } from "../../system/spare-cores.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { readGenerationLog } from "../domains/stored-log.ts";
import type { Freezer } from "../quiesce/freezer.ts";
import { differingDigests, readBlocks } from "../transfer/block-reader.ts";
import { codec } from "../transfer/codec.ts";
import { Packer } from "../transfer/packing/packer.ts";
import type { RateLimiter } from "../transfer/rate-limiter.ts";
import { Several } from "../transfer/several.ts";
import { watchForStall } from "../transfer/stall-watch.ts";
import type { LackingCopies, LackingCopy, PointSource } from "./lacking-copies.ts";
import { PointTalk } from "./point-talk.ts";

export type OutgoingPointParts = {
  network: Pick<Network, "dial">;
  domains: Pick<HostDomains, "describe" | "vbds">;
  metadata: Metadata;
  paths: HostPaths;
  clock: Clock;
  cores: SpareCores;
  faults: FaultPoints;
  freezer: Pick<Freezer, "around" | "refuseWithout">;
  link: { stallTimeoutMs: number };
  /** The address of the host's data listener. Throws if the host is unknown. */
  addressOf(host: string): Promise<string>;
};

/** What is sent, and to whom. */
export type PointWish = {
  domain: DomainRecord;
  protection: ProtectionRecord;
  limiter: RateLimiter;
  /** All schedules of the domain, for the other host to know. */
  schedules?: readonly Schedule[];
  /** Freeze the guest's file systems for the cut. */
  quiesce?: boolean;
};

/** Reads a vbd: as it is now, or as it was at the instant of the cut. */
type ReadVbd = (vbd: VbdIndex, offset: number, target: Uint8Array) => Completion;

/**
 * If the copy lacks more than this, blocks are sent before the cut. Else the guest could overwrite so much meanwhile that the
 * file for old contents gets full.
 */
const CUT_BYTES_MAX = 2 * 2 ** 30;
/** After this many passes the cut is taken, however much is left to send. */
const PASSES_MAX = 30;
const SHIPMENTS_MAX = 16;
const QUESTIONS_MAX = 4;
/** This much disk space stays free, but at most a twentieth of the file system. */
const FREE_BYTES_MIN = 1 << 30;

/** `bytesPerSecond` is undefined until this many bytes were sent. */
const MEASURED_BYTES_MIN = 256 << 10;

export class OutgoingPoint {
  /** Why the guest's file systems were not frozen for the cut, although that was wanted. */
  notFrozen: string | undefined;
  readonly #parts: OutgoingPointParts;
  readonly #wish: PointWish;
  readonly #ended = new AbortController();
  #lacking: LackingCopy | undefined;
  #talk: PointTalk | undefined;
  #ticket = 0;
  #sent: { bytes: number; fromMs: number; untilMs: number } | undefined;

  constructor(parts: OutgoingPointParts, wish: PointWish) {
    this.#parts = parts;
    this.#wish = wish;
  }

  /** How much the copy lacks; undefined as long as that is not known. */
  get leftBytes(): number | undefined {
    return this.#lacking && sizeOf(this.#lacking);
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
   * Asks whether the other host would keep a copy, which makes that host create the copy's files. Returns the host's
   * abilities. Throws as `send` does.
   */
  greet(): Promise<readonly string[]> {
    return this.#connected(async ({ abilities }) => abilities);
  }

  /**
   * Sends the point. Resolves with the point and the copy's state when the other host has it durably. `nextNumber` is
   * called just before the cut, so that attempts which do not reach the other host use no numbers.
   * Throws PointRefused, NetworkError, and errors of the disks.
   */
  async send(
    copies: LackingCopies,
    nextNumber: () => Promise<number>,
  ): Promise<{ point: Point; state: string }> {
    const { host } = this.#wish.protection;
    return this.#connected(async (talk, accepted) => {
      const { attachment, points } = copies;
      const { domain, schedules } = this.#wish;
      if (schedules)
        await talk.tell({ type: "schedules", domain: domain.id, generation: domain.generation, schedules });
      await points.begin();
      try {
        this.#ended.signal.throwIfAborted();
        await this.#findLacking(talk, copies, accepted);
        const lacking = copies.of(host, accepted.session)!;
        this.#lacking = lacking;
        const readNow: ReadVbd = (vbd, offset, target) => attachment.store(vbd).read(offset, target, "bulk");
        for (let pass = 0; pass < PASSES_MAX && sizeOf(lacking) > CUT_BYTES_MAX; pass++) {
          await this.#sendBlocks(talk, lacking.blocks.map(cloned), readNow, (vbd, run) => {
            lacking.blocks[vbd]!.deleteRange(run.start, run.count);
          });
          collect(copies, lacking, domain);
        }
        const point = await this.#sendCut(talk, copies, { lacking, number: await nextNumber() });
        const state = stateAt(accepted.session, point);
        copies.note(host, { state, blocks: lacking.blocks });
        copies.noteWhole(host);
        return { point, state };
      } finally {
        await points.end();
      }
    });
  }

  async #sendCut(
    talk: PointTalk,
    copies: LackingCopies,
    { lacking, number }: { lacking: LackingCopy; number: number },
  ): Promise<Point> {
    const { paths, clock, freezer } = this.#parts;
    const { domain, protection, quiesce } = this.#wish;
    const { id, vbds, generation } = domain;
    const maxBytes = Math.floor((await asideBytesMax(paths)) / vbds.length);
    let blocks: readonly BlockBitmap[] = [];
    const point = { generation, number, atMs: 0 };
    const atTheInstant = (): readonly BlockBitmap[] => {
      collect(copies, lacking, domain);
      blocks = lacking.blocks.map(cloned);
      point.atMs = Math.round(clock.wallMs());
      copies.noteCut(
        protection.host,
        point,
        blocks.map(({ blockCount }) => blockCount),
      );
      return blocks;
    };
    const take = (): ReturnType<PointSource["cut"]> =>
      copies.points.cut(atTheInstant, (vbd) => ({ file: paths.asideFile(id, vbds[vbd]!.name), maxBytes }));
    const { result: cut, notFrozen } = quiesce
      ? await freezer.around(domain, take)
      : { result: await take() };
    this.notFrozen = notFrozen;
    try {
      await this.#sendBlocks(
        talk,
        blocks,
        (...read) => cut.read(...read),
        (vbd, run) => {
          cut.drop(vbd, run);
          lacking.blocks[vbd]!.deleteRange(run.start, run.count);
        },
      );
    } finally {
      await cut.end();
    }
    if (quiesce && notFrozen === undefined) await talk.tell({ type: "frozen" });
    await talk.point({ type: "point", ...point });
    return point;
  }

  async #connected<T>(
    work: (
      talk: PointTalk,
      accepted: { session: string; copies: readonly CopyAtDestination[] },
    ) => Promise<T>,
  ): Promise<T> {
    const { network, domains, addressOf, clock, cores, link } = this.#parts;
    const { domain, protection, limiter } = this.#wish;
    const { signal } = this.#ended;
    const connection: Connection = await network.dial(await addressOf(protection.host), signal);
    try {
      connection.sendSteadily();
      const channel = await connection.open(POINTS_PROTOCOL, signal);
      const packer = new Packer({ clock, cores, limiter, codec });
      const talk = new PointTalk(channel, {
        vbdSizesBytes: domain.vbds.map(({ sizeBytes }) => sizeBytes),
        pack: (frame) => packer.pack(frame, connection),
        peerHas: (abilities) => packer.peerHas(abilities),
      });
      this.#talk = talk;
      const { stallTimeoutMs } = link;
      const watch = watchForStall(connection, { stallTimeoutMs, onStall: (error) => talk.end(error) });
      try {
        const files = await domains.vbds.vbdsOf(domain);
        const accepted = await talk.begin({
          type: "begin",
          version: PROTOCOL_VERSION,
          migration: randomUUID(),
          generation: domain.generation,
          domain: domains.describe(domain),
          dataBytes: files.reduce((sum, { path }) => sum + occupiedBytes(path), 0),
        });
        return await work(talk, accepted);
      } finally {
        await watch.stop();
      }
    } finally {
      await connection.close().catch(() => undefined);
    }
  }

  /** Finds out what the copy lacks, unless that is known from the last point. */
  async #findLacking(
    talk: PointTalk,
    copies: LackingCopies,
    { session: state, copies: found }: { session: string; copies: readonly CopyAtDestination[] },
  ): Promise<void> {
    const { domain, protection } = this.#wish;
    const { host, point } = protection;
    if (copies.collect() && copies.of(host, state) !== undefined) return;
    // `collect` tracks the writes from here on. `written` has all earlier ones.
    const { attachment } = copies;
    const written = attachment.written();
    const untrusted = attachment.untrusted();
    const log = await readGenerationLog(this.#parts.metadata, domain);
    const isOfThisStay = protection.state === state && point?.generation === domain.generation;
    const own = await this.#ownBlocksOf(talk);
    const blocks: BlockBitmap[] = [];
    for (const [vbd, copy] of found.entries()) {
      const store = attachment.store(vbd);
      // Ignore `own` if the copy's file is gone: hosts of earlier versions report their own writes even then.
      if (own !== undefined && copy.kind !== "none" && untrusted[vbd] === undefined) {
        const either = own.blocks[vbd]!;
        either.union(written[vbd]!);
        blocks.push(own.isTight ? either : await this.#compare(talk, vbd, store, either));
        continue;
      }
      if (isOfThisStay && untrusted[vbd] === undefined) {
        // The copy is at a point of this generation, so only blocks written in this generation can differ. Compare those.
        blocks.push(await this.#compare(talk, vbd, store, written[vbd]!));
        continue;
      }
      const since = copy.kind === "replica" ? log.since(copy.generation)?.[vbd] : undefined;
      since?.union(written[vbd]!);
      const { generation } = domain;
      const { rung } = chooseRung({ copy, generation, since, untrusted: untrusted[vbd] });
      if (rung === "bitmaps") blocks.push(since!);
      else if (rung === "hashes") blocks.push(await this.#compare(talk, vbd, store));
      else {
        const allocated = await allocatedNonZeroBlocks(store);
        blocks.push(allocated ?? BlockBitmap.full(blockCountOf(store.sizeBytes)));
      }
    }
    copies.note(host, { state, blocks });
  }

  /**
   * Returns the blocks that the other host wrote after some point, while it still owned the domain. Undefined unless this
   * host adopted the domain from that same point.
   */
  async #ownBlocksOf({ ownBlocks }: PointTalk): Promise<PointTalk["ownBlocks"]> {
    const { domain, protection } = this.#wish;
    const origin = ownBlocks && (await this.#parts.metadata.terms.get(domain.id))?.origin;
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
      for (const question of descent.ask(QUESTIONS_MAX)) {
        const { level, start } = question;
        const found = this.#differing(talk, vbd, store, question);
        comparing.add(found.then((differing) => descent.compared(level, start, differing)));
      }
      // Each answer may lead to new questions.
      await comparing.next();
    }
    if (only !== undefined) descent.differing.intersect(only);
    return descent.differing;
  }

  async #differing(
    talk: PointTalk,
    vbd: VbdIndex,
    store: BlockStore,
    question: HashQuestion,
  ): Promise<number[]> {
    const [theirs, ours] = await Promise.all([
      talk.hashes({ type: "ask-hashes", vbd, ...question }),
      digestsOf(store, question),
    ]);
    return differingDigests(ours, theirs, question.start);
  }

  /** Sends the blocks. `stored` is called for those that the other host has written. */
  async #sendBlocks(
    talk: PointTalk,
    blocks: readonly BlockBitmap[],
    read: ReadVbd,
    stored: (vbd: VbdIndex, run: BlockRun) => void,
  ): Promise<void> {
    const { limiter, domain } = this.#wish;
    const { clock } = this.#parts;
    const meter = (this.#sent ??= { bytes: 0, fromMs: clock.nowMs(), untilMs: 0 });
    const sending = new Several();
    for (const [vbd, bitmap] of blocks.entries()) {
      const { sizeBytes } = domain.vbds[vbd]!;
      const store = { sizeBytes, read: (offset: number, target: Uint8Array) => read(vbd, offset, target) };
      for (const runs of shipmentsOf(bitmap, () => limiter.pieceBytesMax / BLOCK_SIZE_BYTES)) {
        await this.#parts.faults.point("source-point-sending");
        const request = { ticket: ++this.#ticket, purpose: "precopy", vbd, runs } as const;
        const message = await readBlocks(store, request);
        // `end` must interrupt this wait, which can be long with a low rate limit.
        await untilAborted(Promise.resolve(limiter.take(message.data.length)), this.#ended.signal);
        const sent = talk.blocks(message).then(() => {
          for (const run of runs) stored(vbd, run);
          meter.bytes += message.data.length;
          meter.untilMs = clock.nowMs();
        });
        sending.add(sent);
        await sending.below(SHIPMENTS_MAX);
      }
    }
    await sending.below(1);
  }
}

function cloned(bitmap: BlockBitmap): BlockBitmap {
  return bitmap.clone();
}

function sizeOf({ blocks }: LackingCopy): number {
  return blocks.reduce((sum, { population }) => sum + population, 0) * BLOCK_SIZE_BYTES;
}

function collect(copies: LackingCopies, lacking: LackingCopy, { vbds }: DomainRecord): void {
  if (!copies.collect()) throw new Error("the guest's last writes are not known, so the copies are compared");
  // A vbd may have grown since the point began. The point is still whole if the copy lacks none of the new blocks.
  for (const [vbd, { name, sizeBytes }] of vbds.entries()) {
    if (lacking.blocks[vbd]!.next(blockCountOf(sizeBytes)) !== undefined)
      throw new Error(`${name} has grown while the point was sent, so the point begins again`);
  }
}

/** Splits a set of blocks into lists of runs, one for each message. */
function* shipmentsOf(bitmap: BlockBitmap, blocksMax: () => number): Generator<BlockRun[]> {
  let from = 0;
  while (from < bitmap.blockCount) {
    const runs: BlockRun[] = [];
    let left = Math.max(1, Math.min(BLOCKS_PER_MESSAGE_MAX, Math.floor(blocksMax())));
    while (left > 0 && from < bitmap.blockCount) {
      const run = bitmap.nextRun(from, left);
      from = run === undefined ? bitmap.blockCount : run.start + run.count;
      left -= run?.count ?? 0;
      if (run !== undefined) runs.push(run);
    }
    if (runs.length > 0) yield runs;
  }
}

/** How much old data a cut may keep, without taking the disk space that this host's guests need. */
async function asideBytesMax({ vbds }: HostPaths): Promise<number> {
  const { bavail, blocks, bsize } = await statfs(vbds);
  const keptBytes = Math.min(FREE_BYTES_MIN, Math.floor((blocks * bsize) / 20));
  return Math.max(0, Math.min(CUT_BYTES_MAX, bavail * bsize - keptBytes));
}
