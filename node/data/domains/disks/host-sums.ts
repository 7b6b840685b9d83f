/**
 * Opens the sums of this host's replicas, old copies and live disks. A disk whose seal does not fit its records
 * (`sums-record.ts`) gets sums that are all unknown.
 *
 * A live disk's sums describe the start of its generation. Ignore those of the blocks in its dirty log, and never set them.
 */

import { existsSync, linkSync, rmSync, statSync } from "node:fs";
import { isDeepStrictEqual } from "node:util";
import type { BlockBitmap } from "../../../../protocol/block-bitmap.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../../protocol/units.ts";
import { syncDirectoryOf } from "../../../../storage/files/byte-file.ts";
import type { OpenUndoLogs } from "../../../../storage/logs/open-undo-logs.ts";
import { ownCopy } from "../../../../storage/metadata/own-copy.ts";
import type { DomainRecord, VbdRecord } from "../../../../storage/metadata/records.ts";
import type { SealedState, SumsRecord } from "../../../../storage/metadata/sums-record.ts";
import { untilAborted } from "../../../../storage/queues.ts";
import { fillUnknownSums } from "../../../../storage/sums/scan.ts";
import { SumFile } from "../../../../storage/sums/sum-file.ts";
import { blocksOfSeal, type SumSeal } from "../../../../storage/sums/sum-seal.ts";
import type { DataDeps } from "../../deps.ts";
import { wait } from "../../transfer/stall-watch.ts";
import { DiskSums, type OpenSums, restingState } from "./disk-sums.ts";
import { showsWrite } from "./vbd-identity.ts";

export type SumsSummary = {
  name: string;
  blocks: number;
  unknownBlocks: number;
  damagedBlocks: number;
};

type LeftDisks = {
  vbds: readonly VbdRecord[];
  written: readonly BlockBitmap[] | undefined;
  isOnlyCopy?: boolean;
};

type Deps = DataDeps<"self" | "metadata" | "paths">;

/** `seal`: the seal that matches the disk's state. `undoLog`: lists the blocks that the seal does not cover. */
type Found = { vbd: VbdRecord; state: SealedState | undefined; seal: SumSeal | undefined; undoLog?: string };

/** How long other users of the sums wait for `fillBehind`. */
const FILLING_MS_MAX = 2_000;

export class HostSums {
  /** Called when a reader has met a damaged block. */
  onDamage: (domain: string) => void = () => {};
  readonly #deps: Deps;
  readonly #logs: OpenUndoLogs;
  readonly #editors = new Map<string, WeakRef<DiskSums>>();
  readonly #fillings = new Map<string, { done: Promise<void>; over: AbortController }>();

  constructor(deps: Deps, logs: OpenUndoLogs) {
    this.#deps = deps;
    this.#logs = logs;
  }

  /**
   * Returns a disk's sums for reading. They stay right for the blocks that are not written. The caller closes them. `live`
   * asks for those of that generation's live disk, also if the VM has been handed over since.
   */
  async read(domain: string, disk: string, live?: { generation: number }): Promise<SumFile> {
    await this.#patience(domain);
    const found = (await this.#find(domain, live && { kind: "live", ...live })).find(
      ({ vbd }) => vbd.name === disk,
    );
    if (found === undefined) throw new Error(`no record of disk ${disk}`);
    return this.#open(found, { readOnly: true });
  }

  /** Reads only records. For a live disk, the blocks that the guest has written are not counted as unknown. */
  async summary(domain: string): Promise<SumsSummary[]> {
    const disks = await this.#find(domain);
    return disks.map(({ vbd: { name, sizeBytes }, seal }) => {
      const blocks = blockCountOf(sizeBytes);
      if (seal === undefined) return { name, blocks, unknownBlocks: blocks, damagedBlocks: 0 };
      const unknownBlocks = blocks - blockCountOf(seal.sizeBytes) + blocksOfSeal(seal, "unknown").population;
      return {
        name,
        blocks,
        unknownBlocks,
        damagedBlocks: blocksOfSeal(seal, "damaged").population,
      };
    });
  }

  async damagedBytes(domain: string): Promise<number> {
    return (await this.summary(domain)).reduce((sum, disk) => sum + disk.damagedBlocks * BLOCK_SIZE_BYTES, 0);
  }

  /** Opens the sums for writing. A VM has one editor: this closes the former one. */
  edit(domain: string): Promise<DiskSums> {
    return this.#edit(domain, () => this.#find(domain));
  }

  /**
   * Like `edit`, for a copy that is about to be overwritten or adopted. Drops the sums of a file that another program
   * has written to: its changes are no damage. Call this before the files or their records change.
   */
  editCopy(domain: string): Promise<DiskSums> {
    return this.#edit(domain, async () => {
      const found = await this.#find(domain);
      for (const disk of found) {
        const kind = disk.seal && disk.state?.kind;
        if (kind === "live" || (kind === "rest" && (await showsWrite(disk.vbd)))) disk.seal = undefined;
      }
      return found;
    });
  }

  /**
   * Returns the record for live disks that have become a copy. `written`: per disk, the blocks that `generation` wrote;
   * undefined if they are not known. `vbds` have their new identities. `isOnlyCopy`: no other host has these blocks, so
   * their sums are read here.
   */
  async left(
    { id, generation }: Pick<DomainRecord, "id" | "generation">,
    { vbds, written, isOnlyCopy = false }: LeftDisks,
  ): Promise<SumsRecord | undefined> {
    if (written === undefined && !isOnlyCopy) return undefined;
    const sums = await this.#edit(id, () => this.#find(id, { kind: "live", generation }));
    try {
      for (const [index, vbd] of vbds.entries()) {
        const file = sums.of(vbd);
        file.forget(written?.[index] ?? { start: 0, count: file.blockCount });
        // The VM has arrived on these blocks since, so their sums say what they must contain.
        file.borrowed.deleteRange(0, file.blockCount);
        if (isOnlyCopy) await fillUnknownSums(vbd.path, file);
      }
      return await sums.atRest(vbds);
    } finally {
      await sums.close();
    }
  }

  /**
   * Returns the record for live disks that get other names or export tokens. `changed` has their new records, by their
   * former names. The dirty logs must have all changes of contents. The caller deletes the former sum files afterwards.
   */
  async carried(domain: string, changed: ReadonlyMap<string, VbdRecord>): Promise<SumsRecord> {
    const { paths } = this.#deps;
    await this.#editors.get(domain)?.deref()?.close();
    const found = await this.#find(domain);
    const disks: SumsRecord["disks"] = [];
    for (const { vbd, state, seal } of found) {
      if (seal === undefined || state?.kind !== "live") continue;
      const { name, exportToken } = changed.get(vbd.name) ?? vbd;
      const [from, to] = [paths.sums(domain, vbd.name), paths.sums(domain, name)];
      if (from === to || seal.stored === "" || isLinked(from, to))
        disks.push({ name, exportToken, state, seal });
    }
    return { domain, disks };
  }

  /** Lets `fill` set sums in the background, and stores them, also those of a `fill` that fails or is ended. */
  async fillBehind(
    domain: string,
    fill: (sums: DiskSums, signal: AbortSignal) => Promise<void>,
  ): Promise<void> {
    const over = new AbortController();
    const filling = this.edit(domain).then(async (sums) => {
      try {
        await untilAborted(fill(sums, over.signal), over.signal);
      } finally {
        await sums.store().finally(() => sums.close());
      }
    });
    this.#fillings.set(domain, { done: filling.catch(() => undefined), over });
    await filling.finally(() => {
      over.abort();
      if (this.#fillings.get(domain)?.over === over) this.#fillings.delete(domain);
    });
  }

  /** Waits briefly for `fillBehind` to finish, then aborts it. Applies to all VMs by default. */
  async endFilling(domains: readonly string[] = [...this.#fillings.keys()]): Promise<void> {
    const ending = domains.map(async (domain) => {
      const filling = this.#fillings.get(domain);
      await this.#patience(domain);
      filling?.over.abort(new Error("the replica is needed"));
      await filling?.done;
    });
    await Promise.all(ending);
  }

  async #patience(domain: string): Promise<void> {
    const filling = this.#fillings.get(domain);
    if (filling !== undefined) await wait(FILLING_MS_MAX, filling.over.signal);
  }

  async #edit(domain: string, find: () => Promise<Found[]>): Promise<DiskSums> {
    await this.endFilling([domain]);
    await this.#editors.get(domain)?.deref()?.close();
    const found = await find();
    const disks: OpenSums[] = [];
    for (const disk of found) {
      const { name, exportToken, path, sizeBytes } = disk.vbd;
      const stats = statSync(path, { throwIfNoEntry: false });
      const growsByZeroes =
        disk.state?.kind === "rest" && stats?.isFile() === true && stats.size <= sizeBytes;
      const sums = await this.#open(disk, { readOnly: false });
      disks.push({ name, exportToken, sums, state: disk.state, growsByZeroes });
    }
    const editor = new DiskSums(this.#deps, { domain, disks });
    // Another caller may have opened an editor meanwhile. Close it.
    void this.#editors.get(domain)?.deref()?.close();
    this.#editors.set(domain, new WeakRef(editor));
    return editor;
  }

  async #open({ vbd, seal, undoLog }: Found, options: { readOnly: boolean }): Promise<SumFile> {
    const { domain, name, sizeBytes } = vbd;
    const path = this.#deps.paths.sums(domain, name);
    if (seal === undefined) return SumFile.create(path, { sizeBytes, ...options });
    const sums = SumFile.open(path, seal, options);
    sums.grow(sizeBytes, { isZero: false });
    if (undoLog === undefined) return sums;
    const all = { start: 0, count: sums.blockCount };
    sums.forget(await this.#logs.with(undoLog, sizeBytes, async ({ blocks }) => blocks).catch(() => all));
    return sums;
  }

  /** Finds the valid seal of each disk. If `assumed` is given, it is used instead of the disks' current state. */
  async #find(domain: string, assumed?: SealedState): Promise<Found[]> {
    // A record that cannot be read only makes the sums unknown.
    const read = (): Promise<SumsRecord | undefined> =>
      this.#deps.metadata.sums.get(domain).catch(() => undefined);
    for (;;) {
      const record = await read();
      const disks = (await this.#states(domain)).map((disk): Found => {
        const { name, exportToken, sizeBytes } = disk.vbd;
        const sealed = record?.disks.find((each) => each.name === name && each.exportToken === exportToken);
        const fits =
          sealed &&
          isDeepStrictEqual(sealed.state, assumed ?? disk.state) &&
          sealed.seal.sizeBytes <= sizeBytes;
        return { ...disk, seal: fits ? sealed.seal : undefined };
      });
      // Retry if the records were updated between the reads.
      if (disks.every(({ seal }) => seal) || isDeepStrictEqual(record, await read())) return disks;
    }
  }

  async #states(domain: string): Promise<Omit<Found, "seal">[]> {
    const { self, paths } = this.#deps;
    const { known, point, disks } = await ownCopy(this.#deps, domain);
    return disks.flatMap(({ vbd, closed }): Omit<Found, "seal">[] => {
      if (known?.owner === self) return [{ vbd, state: { kind: "live", generation: known.generation } }];
      if (point?.arriving === undefined || closed.identity !== undefined)
        return [{ vbd: closed, state: restingState(closed.identity) }];
      const { arriving, whole, state, labelledAt } = point;
      const undoLog = paths.undoLog(domain, vbd.name, arriving.undo);
      if (whole === undefined || !existsSync(undoLog)) return [{ vbd, state: undefined }];
      return [{ vbd, state: { kind: "arriving", state, labelledAt }, undoLog }];
    });
  }
}

/** Creates a durable hard link. Returns false if that fails. */
function isLinked(from: string, to: string): boolean {
  try {
    rmSync(to, { force: true });
    linkSync(from, to);
    syncDirectoryOf(to);
    return true;
  } catch {
    return false;
  }
}
