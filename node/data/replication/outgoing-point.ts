/**
 * Sends one recovery point to a replica on another host:
 *
 *    connect ──▶ find what the replica lacks, or compare ──▶ copy a snapshot (`snapshot/`) ──▶ `point` ──▶ `whole`
 *
 * The other host keeps its last complete recovery point until the new one is durable (`point-reception.ts`).
 */

import { randomUUID } from "node:crypto";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCKS_PER_MESSAGE_MAX, POINTS_PROTOCOL, PROTOCOL_VERSION } from "../../../protocol/limits.ts";
import type { Choice, Schedule } from "../../../protocol/messages.ts";
import { HOLE_BLOCKS_MAX, type Point, stateAt } from "../../../protocol/points/messages.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { takeBuffer } from "../../../storage/blocks/bulk-buffers.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { untilAborted } from "../../../storage/queues.ts";
import type { FaultPoints } from "../../errors/fault-points.ts";
import { dataBytesOf } from "../../hypervisors/kernel/data-bytes.ts";
import type { ReplicaStatus } from "../../ipc/data-side.ts";
import type { Log } from "../../system/log.ts";
import { overridden } from "../../system/overridden.ts";
import type { SpareCores } from "../../system/spare-cores.ts";
import type { PassReader } from "../attachment/pass-reader.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Freezer } from "../quiesce/freezer.ts";
import { haveSameDisks } from "../replicas/copy-files.ts";
import { copySnapshot } from "../snapshot/copy-snapshot.ts";
import { checkerOf, type SnapshotDeps } from "../snapshot/take.ts";
import type { DamageFilterDeps } from "../transfer/block-reader.ts";
import { bytesOf } from "../transfer/block-sets.ts";
import { codec } from "../transfer/codec.ts";
import { BulkConnection, type BulkDeps } from "../transfer/connection.ts";
import type { CopyTarget } from "../transfer/copy.ts";
import { Packer } from "../transfer/packing/packer.ts";
import type { RateLimiter } from "../transfer/rate-limiter.ts";
import type { ReadChecker } from "../transfer/read-checker.ts";
import type { LackingCopies, LackingCopy } from "./lacking-copies.ts";
import { compareDisk } from "./point-comparison.ts";
import { PointTalk } from "./point-talk.ts";
import {
  type Accepted,
  type DifferencesRequest,
  type DiskDifference,
  differencesOf,
} from "./replica-differences.ts";

export type OutgoingPointDeps = SnapshotDeps &
  DamageFilterDeps &
  BulkDeps & {
    domains: Pick<HostDomains, "describe" | "vbds">;
    metadata: Metadata;
    log: Log;
    cores: SpareCores;
    faults: FaultPoints;
    freezer: Pick<Freezer, "refuseWithout">;
    /** The address of the host's data listener. Throws if the host is unknown. */
    addressOf(host: string): Promise<string>;
  };

/** `domain`: the VM as it was described in the question. */
export type FirstAnswer = { accepted: Accepted; domain: DomainRecord };

/** The recovery point to send, and its receiver. */
export type PointRequest = DifferencesRequest & {
  limiter: RateLimiter;
  /** All schedules of the VM, for the other host to know. */
  schedules?: readonly Schedule[];
  choices?: readonly Choice[];
  isExported?: boolean;
  /**
   * By host: its first answer about a replica to which nothing was sent since. Each session marks the replica as receiving,
   * so only the first answer says that it is empty, or at the end of a generation.
   */
  firstAnswers?: Map<string, FirstAnswer>;
  /** Freeze the guest's file systems for the snapshot. */
  quiesce?: boolean;
};

/** The disks within `Disks.read`. */
type Source = {
  copies: LackingCopies;
  reader: PassReader | undefined;
  stores: readonly BlockStore[];
  checker: ReadChecker | undefined;
};

/**
 * If the replica lacks more than this, blocks are sent before the snapshot, so that the snapshot has to preserve only a
 * few overwritten blocks.
 */
const SNAPSHOT_BYTES_MAX = 2 * 2 ** 30;
const SHIPMENTS_MAX = 16;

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
  #ticket = 0;
  #sent: { bytes: number; fromMs: number; untilMs: number } | undefined;

  constructor(deps: OutgoingPointDeps, request: PointRequest) {
    this.#deps = deps;
    this.#request = request;
  }

  /** How much the replica lacks; undefined as long as that is not known. */
  get leftBytes(): number | undefined {
    return this.#lacking && !this.#lacking.unsure ? bytesOf(this.#lacking.blocks) : undefined;
  }

  /** Undefined unless the replica is being compared. */
  get comparison(): ReplicaStatus["comparison"] {
    const { unsure } = this.#lacking ?? {};
    return (
      unsure && { reason: unsure.reason, leftBytes: bytesOf(unsure.blocks), totalBytes: unsure.totalBytes }
    );
  }

  /** How much data of blocks the other host has stored. */
  get sentBytes(): number {
    return this.#sent?.bytes ?? 0;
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
   * Asks whether the other host would keep a replica, which makes that host create the replica's files. Throws as `send`
   * does.
   */
  greet(): Promise<void> {
    return this.#connected(async () => undefined);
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
    return this.#connected(async (talk, accepted) => {
      if (schedules) await talk.tell({ type: "schedules", domain: domain.id, generation, schedules });
      if (choices) await talk.tell({ type: "choices", choices });
      if (this.#request.isExported) await talk.tell({ type: "exported" });
      await this.#deps.tellDoubts?.(domain.id, host);
      const checker = checkerOf(this.#deps, copies.disks, { domain, host });
      const read = copies.disks.read(async (reader) => {
        this.#ended.signal.throwIfAborted();
        const { lacks, disks } = copies;
        const stores = reader?.stores ?? domain.vbds.map((_, vbd) => disks.store(vbd));
        const source = { copies, reader, stores, checker };
        const lacking = lacks.of(host, accepted.session) ?? (await this.#findLacking(talk, source, accepted));
        this.#lacking = lacking;
        await this.#compare(talk, source, lacking);
        this.#request.firstAnswers?.delete(host);
        const point = { generation, number: 0, atMs: 0 };
        const { isFrozen, notFrozen } = await copySnapshot(this.#deps, disks, {
          reader,
          checker,
          domain,
          quiesce,
          lacking,
          target: { ...this.#targetOf(talk), allocate: takeBuffer },
          snapshotBytesMax: SNAPSHOT_BYTES_MAX,
          before: async () => {
            point.number = await nextNumber();
          },
          atInstant: (atMs) => {
            point.atMs = atMs;
            lacks.noteSnapshot(host, point, talk.ownBlocks?.since ?? protection.point);
            return undefined;
          },
        });
        this.notFrozen = notFrozen;
        if (isFrozen) await talk.tell({ type: "frozen" });
        await talk.point({ type: "point", ...point });
        const state = stateAt(accepted.session, point);
        lacks.note(host, { ...lacking, state });
        lacks.noteWhole(host, point);
        return { point, state };
      });
      return read.finally(() => checker?.close());
    });
  }

  async #connected<T>(work: (talk: PointTalk, accepted: Accepted) => Promise<T>): Promise<T> {
    const { domains, addressOf, clock, cores } = this.#deps;
    const { domain, protection, limiter, firstAnswers } = this.#request;
    const { signal } = this.#ended;
    const bulk = await BulkConnection.dial(this.#deps, await addressOf(protection.host), signal);
    try {
      const channel = await bulk.open(POINTS_PROTOCOL, signal);
      const packer = new Packer({ clock, cores, limiter, codec });
      const talk = new PointTalk(channel, {
        vbdSizesBytes: domain.vbds.map(({ sizeBytes }) => sizeBytes),
        pack: (frame) => packer.pack(frame, bulk.connection),
        peerHas: (abilities) => packer.peerHas(abilities),
      });
      this.#talk = talk;
      bulk.onStall = (error) => talk.end(error);
      const files = await domains.vbds.filesOf(domain);
      const answer = await talk.begin({
        type: "begin",
        version: PROTOCOL_VERSION,
        migration: randomUUID(),
        generation: domain.generation,
        domain: domains.describe(domain),
        dataBytes: await dataBytesOf(files),
      });
      const first = firstAnswers?.get(protection.host);
      // A libvirt VM's replica keeps its state while a point with other disks is incomplete.
      const isValid = first?.accepted.session === answer.session && haveSameDisks(first.domain, domain);
      const accepted = isValid ? first.accepted : answer;
      firstAnswers?.set(protection.host, { accepted, domain });
      return await work(talk, accepted);
    } finally {
      await bulk.close();
    }
  }

  /** Finds out what the replica lacks or may lack, if that is not known from the last attempt. */
  async #findLacking(
    talk: PointTalk,
    { copies, reader, stores, checker }: Source,
    accepted: Accepted,
  ): Promise<LackingCopy> {
    const { domain, protection } = this.#request;
    const facts = {
      metadata: this.#deps.metadata,
      copies,
      stores: stores.map((store, vbd) => checker?.searched(vbd, store) ?? store),
      accepted,
      held: talk.ownBlocks,
      signal: this.#ended.signal,
    };
    const writes = copies.disks.writes.track();
    let differences: DiskDifference[];
    try {
      // The writes of a VM that is off were listed when its disks were opened. If its hypervisor has started it since,
      // the guest's first writes are neither in that list nor in the new tracker.
      if (!copies.disks.isRunning) await copies.disks.refuseChanged();
      // Another harvest may be half done: its blocks have missed the new tracker, and are not in the logs yet.
      await reader?.harvest();
      differences = await differencesOf(this.#request, facts);
    } catch (error) {
      writes.stop();
      throw error;
    }
    const none = (vbd: number): BlockBitmap => new BlockBitmap(blockCountOf(domain.vbds[vbd]!.sizeBytes));
    const unsure = differences.map((each, vbd) => each.unsure?.blocks ?? none(vbd));
    const reason = differences.find((each) => each.unsure?.blocks.population)?.unsure?.reason;
    const lacking: LackingCopy = {
      state: accepted.session,
      writes,
      blocks: differences.map((each, vbd) => each.lacking ?? none(vbd)),
      unsure: reason === undefined ? undefined : { blocks: unsure, reason, totalBytes: bytesOf(unsure) },
    };
    copies.lacks.note(protection.host, lacking);
    return lacking;
  }

  /** Compares the blocks that the replica may lack. The guest's writes meanwhile are in `lacking.writes`. */
  async #compare(talk: PointTalk, { copies, reader, stores }: Source, lacking: LackingCopy): Promise<void> {
    if (lacking.unsure === undefined) return;
    const {
      domain,
      protection: { host },
      limiter,
    } = this.#request;
    this.#deps.log.info("a replica is compared", { domain: domain.id, peer: host, ...this.comparison });
    const filter = this.#deps.filterComparison?.({
      domain,
      host,
      reader,
      written: () => copies.generation.written(),
      refuseChanged: copies.disks.isRunning ? undefined : () => copies.disks.refuseChanged(),
    });
    const deps = { talk, limiter, filter, signal: this.#ended.signal };
    try {
      for (const [vbd, unsure] of lacking.unsure.blocks.entries()) {
        // The disk may have grown since the other host was told its size.
        const store = overridden(stores[vbd]!, { sizeBytes: domain.vbds[vbd]!.sizeBytes });
        await compareDisk(deps, { vbd, store, unsure, lacking: lacking.blocks[vbd]! });
      }
    } finally {
      await filter?.close();
    }
    lacking.unsure = undefined;
    await reader?.harvest();
  }

  /** Returns the other host as the target of a copy. */
  #targetOf(talk: PointTalk): CopyTarget {
    const { limiter } = this.#request;
    const { clock, faults } = this.#deps;
    const meter = { bytes: 0, fromMs: Infinity, untilMs: 0 };
    this.#sent = meter;
    return {
      piecesAtOnce: SHIPMENTS_MAX,
      blocksMax: () => Math.max(1, limiter.pieceBytesMax / BLOCK_SIZE_BYTES),
      holeBlocksMax: HOLE_BLOCKS_MAX,
      beforeRead: () => {
        this.#ended.signal.throwIfAborted();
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
