/**
 * Writes the disks of one of this host's domains to a courier's file:
 *
 *    compare what an earlier attempt has written ──▶ write the rest as it is ──▶ write what the guest wrote meanwhile ──▶ cut
 *
 * The guest's writes are collected as for a migration, so the domain's points go on meanwhile. They only pause for the cut,
 * which makes the file one instant of all vbds. A domain that is off needs no cut, but must stay off.
 */

import { randomBytes } from "node:crypto";
import { statfs } from "node:fs/promises";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, blockCountOf, byteRangeOf } from "../../../protocol/units.ts";
import type { BlockStore, Completion } from "../../../storage/blocks/block-store.ts";
import { allocatedNonZeroBlocks } from "../../../storage/blocks/digests.ts";
import { compareIdentity, fingerprint } from "../../../storage/files/file-identity.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import { isOff } from "../../hypervisors/hypervisor.ts";
import type { Clock } from "../../system/clock.ts";
import type { FaultPoints } from "../../system/fault-points.ts";
import type { Attachment } from "../attachment/attachment.ts";
import { openCopy } from "../attachment/copy-attachment.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { Freezer } from "../quiesce/freezer.ts";
import type { Protections } from "../replication/protections.ts";
import { readBlocks } from "../transfer/block-reader.ts";
import { bytesOf, digestAt, eachBlock, hasAny, noBlocksOf, piecesOf } from "../transfer/block-sets.ts";
import { Several } from "../transfer/several.ts";
import { blockDigests, type PieceHead } from "./file/format.ts";
import type { ExportTarget } from "./file-link.ts";

export type ExportParts = {
  domains: Pick<HostDomains, "hypervisor" | "vbds">;
  protections: Pick<Protections, "without">;
  freezer: Pick<Freezer, "around">;
  paths: HostPaths;
  clock: Clock;
  faults: Pick<FaultPoints, "point">;
};

/** `notFrozen`: why the guest's file systems were not frozen, although that was asked for. */
export type Instant = { atMs: number; isFrozen: boolean; notFrozen?: string; dataBytes: number };

type ReadVbd = (vbd: number, offset: number, target: Uint8Array) => Completion;

/** The cut is taken when no more than this is left, or when the guest writes faster than the file grows. */
const CUT_BYTES = 64 << 20;
const PASSES_MAX = 30;
const ASIDE_BYTES_MAX = 2 * 2 ** 30;
const PIECES_AT_ONCE = 4;
const PROGRESS_EVERY_MS = 2_000;

export class ExportRun {
  readonly #parts: ExportParts;
  readonly #domain: DomainRecord;
  readonly #file: ExportTarget;
  readonly #signal: AbortSignal;
  /** Per vbd: the blocks whose data is in the file. All other blocks count as zero. */
  readonly #inFile: readonly BlockBitmap[];
  /** The earliest time for the next progress report to the command. Infinite while the last report is unanswered. */
  #progressAtMs = 0;

  constructor(
    parts: ExportParts,
    { domain, file, signal }: { domain: DomainRecord; file: ExportTarget; signal: AbortSignal },
  ) {
    this.#parts = parts;
    this.#domain = domain;
    this.#file = file;
    this.#signal = signal;
    this.#inFile = noBlocksOf(domain.vbds);
  }

  async ofResting(): Promise<Instant> {
    const { domains, clock } = this.#parts;
    const { id, hypervisor } = this.#domain;
    const vbds = await domains.vbds.filesOf(this.#domain);
    const seed = randomBytes(8).toString("hex");
    const identities = () => Promise.all(vbds.map(({ path }) => fingerprint(path, { seed })));
    const before = await identities();
    const atMs = Math.round(clock.wallMs());
    const stores: BlockStore[] = [];
    try {
      for (const vbd of vbds) stores.push(openCopy(vbd, { readOnly: true }));
      const read: ReadVbd = (vbd, offset, target) => stores[vbd]!.read(offset, target, "bulk");
      await this.#write(await this.#lacking(stores), read);
    } finally {
      await Promise.all(stores.map((store) => store.close()));
    }
    const { state } = await domains.hypervisor(hypervisor).status(id);
    if (!isOff(state) || domains.vbds.attachment(id) !== undefined)
      throw new Error("it was started meanwhile");
    for (const [vbd, after] of (await identities()).entries())
      if (compareIdentity(before[vbd]!, after) !== undefined)
        throw new Error(`${vbds[vbd]!.path} was written to meanwhile`);
    return { atMs, isFrozen: false, dataBytes: bytesOf(this.#inFile) };
  }

  async ofRunning(attachment: Attachment, { quiesce }: { quiesce: boolean }): Promise<Instant> {
    try {
      await attachment.beginWindow();
      attachment.startRounds();
      const read: ReadVbd = (vbd, offset, target) => attachment.store(vbd).read(offset, target, "bulk");
      let lacking = await this.#lacking(this.#domain.vbds.map((_, vbd) => attachment.store(vbd)));
      for (let pass = 1, before = Infinity; pass <= PASSES_MAX && bytesOf(lacking) < before; pass++) {
        before = bytesOf(lacking);
        await this.#write(lacking, read);
        lacking = this.#round(attachment);
        if (bytesOf(lacking) <= CUT_BYTES) break;
      }
      const { protections } = this.#parts;
      return await protections.without(this.#domain.id, () => this.#writeCut(attachment, lacking, quiesce));
    } catch (error) {
      throw this.#parts.domains.vbds.attachment(this.#domain.id) === attachment
        ? error
        : new Error("its guest ended");
    } finally {
      if (this.#parts.domains.vbds.attachment(this.#domain.id) === attachment) attachment.stopRounds();
    }
  }

  /** Returns what the guest has written since the last call. */
  #round(attachment: Attachment): readonly BlockBitmap[] {
    const isOpen = this.#parts.domains.vbds.attachment(this.#domain.id) === attachment;
    if (!isOpen || this.#domain.vbds.some((_, vbd) => attachment.roundOf(vbd) === undefined))
      throw new Error("its guest ended or rebooted");
    return attachment.takeRound();
  }

  async #writeCut(
    attachment: Attachment,
    lacking: readonly BlockBitmap[],
    quiesce: boolean,
  ): Promise<Instant> {
    const { paths, clock, freezer } = this.#parts;
    const { id, vbds } = this.#domain;
    const points = attachment.points!;
    const { bavail, bsize } = await statfs(paths.vbds);
    // Old blocks that the cut saves may take at most half of the free space. The rest is for this host's guests.
    const maxBytes = Math.floor(Math.min(ASIDE_BYTES_MAX, (bavail * bsize) / 2) / vbds.length);
    let atMs = 0;
    const atInstant = (): readonly BlockBitmap[] => {
      for (const [vbd, written] of this.#round(attachment).entries()) lacking[vbd]!.union(written);
      atMs = Math.round(clock.wallMs());
      return lacking.map((blocks) => blocks.clone());
    };
    const take = () =>
      points.cut(atInstant, (vbd) => ({ file: paths.asideFile(id, vbds[vbd]!.name), maxBytes }));
    await points.begin();
    try {
      const { result: cut, notFrozen } = quiesce
        ? await freezer.around(this.#domain, take)
        : { result: await take(), notFrozen: undefined };
      await this.#write(lacking, (...read) => cut.read(...read)).finally(() => cut.end());
      const dataBytes = bytesOf(this.#inFile);
      return {
        atMs,
        dataBytes,
        isFrozen: quiesce && notFrozen === undefined,
        ...(notFrozen && { notFrozen }),
      };
    } finally {
      await points.end();
    }
  }

  /** Returns the blocks in which the file differs from the vbds. */
  async #lacking(stores: readonly BlockStore[]): Promise<readonly BlockBitmap[]> {
    const lacking: BlockBitmap[] = [];
    const leftBytes = stores.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0);
    for (const store of stores) {
      const allocated = await allocatedNonZeroBlocks(this.#watched(store, leftBytes));
      lacking.push(allocated ?? BlockBitmap.full(blockCountOf(store.sizeBytes)));
    }
    for (let kept = await this.#file.kept(); kept !== undefined; kept = await this.#file.kept())
      for (const piece of kept) await this.#compare(piece, stores[piece.vbd]!, lacking[piece.vbd]!);
    return lacking;
  }

  /**
   * Wraps the store for the scan of a large vbd, which takes long. The store shows progress, and throws once the export is
   * aborted, so that a migration need not wait.
   */
  #watched(store: BlockStore, leftBytes: number): BlockStore {
    return new Proxy(store, {
      get: (target, name) => {
        this.#signal.throwIfAborted();
        this.#showProgress(leftBytes);
        const value: unknown = Reflect.get(target, name);
        return typeof value === "function" ? value.bind(target) : value;
      },
    });
  }

  /** Call this while nothing is appended: the link to the command ends if it is silent for long (`file-socket.ts`). */
  #showProgress(leftBytes: number): void {
    const { clock } = this.#parts;
    if (clock.nowMs() < this.#progressAtMs) return;
    // Send no further report until this one is answered, so that the link to a suspended command still times out.
    this.#progressAtMs = Number.POSITIVE_INFINITY;
    const answered = (): void => {
      this.#progressAtMs = clock.nowMs() + PROGRESS_EVERY_MS;
    };
    // An error counts as an answer too: commands of earlier versions do not know `progress`.
    this.#file.progress(leftBytes).then(answered, answered);
  }

  /**
   * Compares a piece that an earlier attempt wrote to the file with the vbd, and updates `lacking`. If several pieces
   * contain the same block, the last one counts.
   */
  async #compare(
    { vbd, runs, zeroes, digests }: PieceHead,
    store: BlockStore,
    lacking: BlockBitmap,
  ): Promise<void> {
    this.#signal.throwIfAborted();
    let index = 0;
    for (const run of runs) {
      const { offset, length } = byteRangeOf(run, store.sizeBytes);
      const data = Buffer.allocUnsafe(length);
      await store.read(offset, data, "bulk");
      const present = blockDigests(data);
      for (const block of eachBlock([run])) {
        if (digestAt(present, block - run.start).equals(digestAt(digests, index++))) lacking.delete(block);
        else lacking.add(block);
      }
      this.#inFile[vbd]!.addRange(run.start, run.count);
    }
    for (const { start, count } of zeroes) {
      lacking.addRange(start, count);
      this.#inFile[vbd]!.deleteRange(start, count);
    }
  }

  async #write(blocks: readonly BlockBitmap[], read: ReadVbd): Promise<void> {
    const writing = new Several();
    let leftBytes = bytesOf(blocks);
    for (const [vbd, set] of blocks.entries()) {
      const inFile = this.#inFile[vbd]!;
      const { sizeBytes } = this.#domain.vbds[vbd]!;
      const store = { sizeBytes, read: (offset: number, target: Uint8Array) => read(vbd, offset, target) };
      for (const wanted of piecesOf(set)) {
        await this.#parts.faults.point("source-point-exporting");
        this.#signal.throwIfAborted();
        const { runs, data, ...rest } = await readBlocks(store, {
          ticket: 0,
          purpose: "precopy",
          vbd,
          runs: wanted,
        });
        const zeroes = rest.zeroes.filter((run) => hasAny(inFile, run));
        for (const { start, count } of runs) inFile.addRange(start, count);
        for (const { start, count } of zeroes) inFile.deleteRange(start, count);
        for (const { count } of wanted) leftBytes -= count * BLOCK_SIZE_BYTES;
        if (runs.length + zeroes.length > 0) {
          writing.add(this.#file.append({ vbd, runs, zeroes, data }, leftBytes));
        } else {
          this.#showProgress(leftBytes);
          // Yield to the guest's requests, because reads from the page cache never do.
          await new Promise(setImmediate);
        }
        await writing.below(PIECES_AT_ONCE);
      }
    }
    await writing.below(1);
  }
}
