/**
 * Checks this host's replica or old copy of a VM, with its older points. Each slice pins the newest point anew, so points
 * go on arriving, and the VM's host knows exactly what was written since.
 */

import { existsSync } from "node:fs";
import { toType } from "../../../protocol/command-text.ts";
import { messageOf } from "../../../protocol/errors.ts";
import { isSameState, nameOfState } from "../../../protocol/points/kept.ts";
import { type BlockRun, blockCountOf } from "../../../protocol/units.ts";
import { lastChangeOf } from "../../../storage/files/file-identity.ts";
import { presentPoint } from "../../../storage/metadata/point-repository.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import { SUM_UNKNOWN, sumOf } from "../../../storage/sums/block-sum.ts";
import type { DataDeps } from "../deps.ts";
import { isInDataFolder } from "../domains/disks/gate/own-copies.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import { wholeOf } from "../replicas/copy-state.ts";
import type { IncomingPoints } from "../replicas/incoming-points.ts";
import type { PinnedPoint } from "../replicas/point-pins.ts";
import { wait } from "../transfer/stall-watch.ts";
import { addNote } from "./check-results.ts";
import { findingOf } from "./findings.ts";
import type { KeepingDeps, KeptBlock } from "./kept-blocks.ts";
import { ReplicaEdits } from "./replica-edits.ts";
import { REGION_BLOCKS, SLICE_BLOCKS_MAX } from "./slice.ts";
import { type CheckedDisk, SliceCheck, type SliceOutcome } from "./slice-check.ts";
import type { Pass } from "./stored-copy.ts";
import { checkUndoLog, type InheritedDamage } from "./undo-check.ts";

export type ReplicaCheckDeps = KeepingDeps &
  DataDeps<"self" | "metadata"> & { domains: HostDomains; points: Pick<IncomingPoints, "pin"> };

/** One disk of the pinned point. */
type Pinned = { point: PinnedPoint; index: number; edits: ReplicaEdits };
type LogPlace = { disk: string; undo: string; blocksMin: number; point?: string };

const ATTEMPTS_MAX = 4;
const RETRY_MS = 250;

/** The replica or the VM has changed during a slice, which has to begin again. */
class Overtaken extends Error {}

export class ReplicaCheck {
  readonly #deps: ReplicaCheckDeps;
  readonly #record: DomainRecord;
  readonly #pass: Pass;
  readonly #compares: boolean;
  /** By disk that another program has written to: its last change before this check read it, or by this check. */
  readonly #foreign = new Map<string, string>();

  constructor(deps: ReplicaCheckDeps, record: DomainRecord, pass: Pass, { compares }: { compares: boolean }) {
    this.#deps = deps;
    this.#record = record;
    this.#pass = pass;
    this.#compares = compares;
  }

  async run(): Promise<void> {
    const { from } = this.#pass;
    const { vbds } = this.#record;
    const first = vbds.findIndex(({ name }) => name === from?.disk);
    for (const { name, sizeBytes } of vbds.slice(Math.max(0, first))) {
      const start = name === from?.disk ? from.block : 0;
      await this.#checkDisk(name, { start, count: blockCountOf(sizeBytes) - start });
    }
    await this.#checkLogs();
  }

  /** Checks only the regions with blocks that are marked as damaged. */
  async mendMarked(): Promise<void> {
    for (const { name, damagedBlocks, blocks } of await this.#deps.domains.vbds.sums.summary(
      this.#record.id,
    )) {
      if (damagedBlocks === 0) continue;
      const marked = await this.#pinning(name, async ({ point, index }) =>
        point.vbds[index]!.sums.damaged.clone(),
      );
      for (let block = marked.next(0); block !== undefined; block = marked.next(block)) {
        const start = block - (block % REGION_BLOCKS);
        const count = Math.min(REGION_BLOCKS, blocks - start);
        await this.#checkSlice(name, { start, count });
        marked.deleteRange(start, count);
      }
    }
  }

  /** Mends the unproven blocks that still have these contents, with the bytes that the live disk had at the check. */
  async takeAccepted(disk: string, blocks: readonly KeptBlock[]): Promise<void> {
    await this.#pinning(disk, ({ edits }) =>
      edits.editSums((all, vbd) => {
        const sums = all.of(vbd);
        for (const { block, contents, liveSum = SUM_UNKNOWN } of blocks) {
          if (block >= sums.blockCount || sums.isProof(block)) continue;
          if (sums.get({ start: block, count: 1 })[0] !== sumOf(contents)) continue;
          sums.set(block, Uint32Array.of(liveSum));
          sums.damaged.add(block);
        }
      }),
    );
    await this.mendMarked();
  }

  async #checkDisk(disk: string, run: BlockRun): Promise<void> {
    const { tally, onRead, reached } = this.#pass;
    if (!(await this.#pinning(disk, (pinned) => this.#prepare(pinned)))) return;
    const end = run.start + run.count;
    const unknownBefore = tally.unknownBytes;
    for (let start = run.start, countMax = SLICE_BLOCKS_MAX; start < end; ) {
      const { count, readBytes, isCutShort } = await this.#checkSlice(disk, {
        start,
        count: Math.min(countMax, end - start),
      });
      // Do not read far beyond what the VM's host has compared at once.
      countMax = Math.min(SLICE_BLOCKS_MAX, 2 * (isCutShort ? count : countMax));
      start += count;
      await reached({ disk, block: start });
      await onRead(readBytes);
    }
    const lastChange = this.#foreign.get(disk);
    if (lastChange === undefined) return;
    const isDamaged = tally.findings.some((each) => each.kind === "damaged" && each.disk === disk);
    const isProved = !isDamaged && tally.unknownBytes === unknownBefore;
    if (isProved) await this.#pinning(disk, ({ edits }) => edits.trustAgain(lastChange));
    const says = `another program has written to ${disk}; the next recovery point or migration compares all of it`;
    if (isProved) addNote(tally, says);
    else tally.problem = says;
  }

  /** Returns false if the disk cannot be checked. */
  async #prepare({ point, index, edits }: Pinned): Promise<boolean> {
    const { tally, isAsked } = this.#pass;
    const { name: disk, path } = point.vbds[index]!;
    if (!existsSync(path)) {
      tally.findings.push(findingOf({ kind: "damaged", disk, reason: `${path} is missing` }));
      return false;
    }
    const isForeign = await edits.isForeign();
    // The operator may have changed the file on purpose, for example to rescue files from it.
    if (point.state.isChanged || (isForeign && point.state.ownEndUntilMs !== undefined))
      throw new Error(
        `another program has written to ${path}, which is checked again after the next recovery point`,
      );
    // The operator may have given a file of their own to other data.
    if (isForeign && !isInDataFolder(this.#deps.paths, { domain: this.#record.id, path }))
      throw new Error(
        `another program has written to ${path}; a check does not undo that outside the data folder, but the next recovery point or migration to this host compares the file`,
      );
    if (isForeign && !isAsked)
      throw new Error(
        `another program has written to ${path}; ${toType`sojourn check ${this.#record.name}`} undoes that`,
      );
    if (edits.hasLostEnd()) {
      await edits.mend(async () => undefined);
      tally.findings.push(findingOf({ kind: "mended", disk, reason: "the file was truncated" }));
    }
    if (isForeign) this.#foreign.set(disk, await lastChangeOf(path));
    return true;
  }

  async #checkSlice(disk: string, run: BlockRun): Promise<SliceOutcome> {
    for (let attempt = 1; ; attempt++) {
      const mayRepeat = attempt < ATTEMPTS_MAX;
      try {
        return await this.#pinning(disk, async (pinned) =>
          new SliceCheck(this.#deps, this.#pass, await this.#diskOf(pinned, mayRepeat)).check(run),
        );
      } catch (error) {
        if (!(error instanceof Overtaken && mayRepeat)) throw error;
        await wait(attempt * RETRY_MS, this.#pass.signal);
      }
    }
  }

  async #diskOf({ point, index, edits }: Pinned, mayRepeat: boolean): Promise<CheckedDisk> {
    const { id: domain } = this.#record;
    const { name, path, sums, segments } = point.vbds[index]!;
    const isForeign = await edits.isForeign();
    if (isForeign && !this.#foreign.has(name)) throw new Error(`another program writes to ${path}`);
    const live = this.#compares && !isForeign ? await this.#liveDisk(point, name, mayRepeat) : undefined;
    return {
      domain,
      name,
      path,
      sums,
      isForeign,
      overwritten: () => {
        if (point.rollBacks > 0) throw new Overtaken("an interrupted recovery point was undone meanwhile");
        return segments().map(({ blocks }) => blocks);
      },
      mend: async (work) => {
        const isAsRead = this.#foreign.get(name) === (await lastChangeOf(path));
        await edits.mend(work);
        if (isAsRead) this.#foreign.set(name, await lastChangeOf(path));
      },
      editSums: (edit) => edits.editSums((all, vbd) => edit(all.of(vbd))),
      ...(live && { live }),
    };
  }

  async #liveDisk(point: PinnedPoint, disk: string, mayRepeat: boolean): Promise<CheckedDisk["live"]> {
    const { links, tally, holders, regionsMax, signal } = this.#pass;
    const { id: domain } = this.#record;
    const { owner } = await holders();
    if (owner === undefined) return void addNote(tally, "not compared with the VM: no host has it");
    const state = wholeOf(point.state);
    return {
      compare: async (slice) => {
        const params = { domain, disk, state, slice: slice.encode(), regionsMax: 2 * regionsMax() };
        const answer = await links.ask(owner, "compare", params).catch((error: unknown) => {
          signal.throwIfAborted();
          tally.problem = `not compared with the VM: ${messageOf(error)}`;
          return undefined;
        });
        if (answer === undefined || "count" in answer) return answer;
        const note = `not compared with the VM: ${answer.reason}`;
        if (answer.isPassing && mayRepeat && tally.problem !== note) throw new Overtaken(note);
        if (answer.isPassing) tally.problem = note;
        else addNote(tally, note);
        return undefined;
      },
    };
  }

  async #pinning<T>(disk: string, work: (pinned: Pinned) => Promise<T>): Promise<T> {
    const ended = new AbortController();
    const signal = AbortSignal.any([ended.signal, this.#pass.signal]);
    signal.throwIfAborted();
    const onEnd = async (reason: string): Promise<void> => ended.abort(new Error(reason));
    const point = await this.#deps.points.pin(this.#record.id, { onEnd, isForCheck: true });
    try {
      const { sizeBytes } = this.#record.vbds.find(({ name }) => name === disk)!;
      const index = point.vbds.findIndex((vbd) => vbd.name === disk && vbd.sizeBytes >= sizeBytes);
      if (index < 0) throw new Error("the VM's disks have changed meanwhile");
      return await work({ point, index, edits: new ReplicaEdits(this.#deps, point, { index, signal }) });
    } catch (error) {
      signal.throwIfAborted();
      throw error;
    } finally {
      await point.release();
    }
  }

  async #checkLogs(): Promise<void> {
    const { domains, paths } = this.#deps;
    const { id } = this.#record;
    const { tally } = this.#pass;
    // An interrupted check may have come this far already.
    tally.findings = tally.findings.filter(({ point }) => point === undefined);
    const inherited: InheritedDamage = new Map();
    for (const { undo, ...place } of await domains.locks.points.run(id, () => this.#logPlaces())) {
      const path = paths.undoLog(id, place.disk, undo);
      const open = () =>
        domains.locks.points.run(id, async () => {
          if (existsSync(path)) return domains.vbds.undoLogs.open(path, 0);
          const isNeeded = (await this.#logPlaces()).some((each) => each.undo === undo);
          return isNeeded && place.point !== undefined ? "missing" : "dropped";
        });
      if (!(await checkUndoLog(this.#pass, { ...place, path, open }, inherited))) return;
    }
  }

  /** Returns the replica's undo logs, the newest first. */
  async #logPlaces(): Promise<LogPlace[]> {
    const { metadata, self } = this.#deps;
    const { id: domain, vbds } = this.#record;
    const { whole, arriving } = (await presentPoint(metadata, { domain, self })) ?? {};
    const kept = await metadata.keptPoints.get(domain);
    const older =
      whole !== undefined && kept !== undefined && isSameState(kept.newest, whole) ? kept.older : [];
    return [
      ...(arriving === undefined
        ? []
        : vbds.map(({ name }) => ({ disk: name, undo: arriving.undo, blocksMin: 0 }))),
      ...older.flatMap(({ undo, logs, ...state }) =>
        logs.map(({ vbd, blocks }) => ({ disk: vbd, undo, blocksMin: blocks, point: nameOfState(state) })),
      ),
    ];
  }
}
