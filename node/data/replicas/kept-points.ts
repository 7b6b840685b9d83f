/**
 * Keeps the older recovery points of this host's replicas, and takes a replica back to one of them (POINTS.md §22.5).
 *
 *    7.410 ◀── undo log ── 7.411 ◀── undo log ── 7.412 ◀── undo log ── the replica's file, while 7.413 arrives
 *
 * A point that is not wanted any more is dropped. If an older one is still wanted, that one's log first absorbs its
 * log.
 */

import { randomUUID } from "node:crypto";
import type { Point } from "../../../protocol/messages.ts";
import {
  isSameState,
  isSetBack,
  isUpTo,
  nameOfState,
  OWN_END_KEPT_MS,
  wantedOf,
} from "../../../protocol/points/kept.ts";
import { StorageError } from "../../../storage/errors.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import type { WritableFile } from "../../../storage/files/writable-file.ts";
import type { OpenUndoLogs } from "../../../storage/logs/open-undo-logs.ts";
import { hasMigration } from "../../../storage/metadata/journal-queries.ts";
import type { Commit } from "../../../storage/metadata/migration-journal.ts";
import { ownCopy } from "../../../storage/metadata/own-copy.ts";
import type { HeldState, KeptPointsRecord, OlderState } from "../../../storage/metadata/point-records.ts";
import { presentPoint } from "../../../storage/metadata/point-repository.ts";
import type { DomainRecord, PointRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";
import { KeptInDoubt } from "../../config/kept-in-doubt.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ControlSide } from "../../ipc/control-side.ts";
import { type CopyFile, openSummed } from "../attachment/copy-attachment.ts";
import { restoreFormerCopies } from "../domains/copies/former-copies.ts";
import { removeUndoLogs, unlessDamaged } from "../domains/copies/undo-files.ts";
import { withFormats } from "../domains/disks/qcow2-vbds.ts";
import {
  type CopyStateDeps,
  exactState,
  heldStates,
  receivingCommit,
  stateFrom,
  type WholeState,
  wholeCommit,
  wholeOf,
} from "./copy-state.ts";
import { foreignWriteOf, warningOf } from "./foreign-writes.ts";
import { Pin, type PinnedPoint, type PinRequest, withSums } from "./point-pins.ts";
import { fallbackOf } from "./postcopy-undo.ts";

type KeptPointsDeps = CopyStateDeps & { hostName: string; control: Pick<ControlSide, "isPointLost"> };

export class KeptPoints {
  readonly logs: OpenUndoLogs;
  readonly #deps: KeptPointsDeps;
  readonly #inDoubt: KeptInDoubt;
  readonly #pins = new Map<string, Pin[]>();
  readonly #ofChecks = new WeakSet<Pin>();
  /** The names of undo logs that are in use, although no record has them yet. */
  readonly #spared = new Set<string>();

  constructor(deps: KeptPointsDeps) {
    this.#deps = deps;
    this.#inDoubt = new KeptInDoubt(deps.paths);
    this.logs = deps.domains.vbds.undoLogs;
  }

  /** Returns the states that the replica can be started from; undefined if there is none. */
  held(domain: string): Promise<KeptPointsRecord | undefined> {
    return this.#locked(domain, () => heldStates(this.#deps, domain));
  }

  /**
   * Keeps a state readable until it is released. Throws POINT_UNKNOWN, POINT_CHANGED, POINT_DAMAGED. `refuse` throws if
   * the replica is in use.
   */
  async pin(
    domain: string,
    { point, onEnd, isForCheck }: PinRequest,
    refuse: () => void,
  ): Promise<PinnedPoint> {
    const { metadata, domains, paths, self, hostName: host } = this.#deps;
    const pinned = await this.#locked(domain, async () => {
      refuse();
      const { held, state: found } = await this.find(domain, point);
      const record = (await metadata.domains.get(domain))!;
      const names = { domain: record.name, host, isNamed: point !== undefined };
      const write = isForCheck ? undefined : await foreignWriteOf(this.#deps, domain);
      const warning = isForCheck ? undefined : warningOf(found, write, names);
      const state: HeldState = { ...found, ...(write?.isWritten && { isChanged: true }) };
      const refuseChanged = async (): Promise<void> => {
        if (!state.isChanged)
          warningOf(state, await foreignWriteOf(this.#deps, domain), { ...names, isNamed: false });
      };
      const { sums } = domains.vbds;
      const vbds = await withSums(sums, await domains.vbds.vbdsOf(record));
      const pin = new Pin(
        { paths, logs: this.logs, host, onEnd, refuseChanged, onDamage: () => sums.onDamage(domain) },
        { state, domain: record, vbds, warning },
      );
      const arriving = (await presentPoint(metadata, { domain, self }))?.arriving?.undo;
      await pin.follow(held, arriving).catch((error: unknown) => this.#refuseUnreadable(pin, error));
      if (isForCheck) this.#ofChecks.add(pin);
      this.#pins.set(domain, [...this.#pinsOf(domain), pin]);
      return pin;
    });
    // Read the logs without the lock: that may take long, and new points must not wait for it.
    if (!isForCheck) await pinned.verify().catch((error: unknown) => this.#refuseUnreadable(pinned, error));
    return pinned;
  }

  async #refuseUnreadable(pin: Pin, cause: unknown): Promise<never> {
    await pin.release();
    unlessDamaged(cause);
    throw new NodeError(
      "POINT_DAMAGED",
      { domain: pin.domain.name, host: this.#deps.hostName, point: pin.name },
      { cause },
    );
  }

  /**
   * Whether another program has written to the state with this name, by default the newest one. Throws POINT_UNKNOWN.
   */
  async isChanged(domain: string, name?: string): Promise<boolean> {
    const { state } = await this.find(domain, name);
    return state.isChanged ?? (await foreignWriteOf(this.#deps, domain))?.isWritten ?? false;
  }

  /**
   * Marks all states as changed if another program has written to the replica. Call this before the daemon writes there
   * itself, because the other program's write cannot be detected afterwards.
   */
  async noteForeignWrite(domain: string): Promise<void> {
    if (!(await foreignWriteOf(this.#deps, domain))?.isWritten) return;
    const changed = <S extends HeldState>(state: S): S => ({ ...state, isChanged: true });
    await this.commit(domain, {}, (held) => ({
      ...held,
      newest: changed(held.newest),
      older: held.older.map(changed),
    }));
  }

  /**
   * Keeps the newest state for a week if the VM was adopted from an older state since, or if `owner` does not say. Call
   * this before `owner`, which has proved that it has the VM, or its export file writes to the replica.
   */
  async keepIfLost(
    domain: string,
    { owner, generation }: { owner: string; generation: number },
  ): Promise<void> {
    const newest = (await this.held(domain))?.newest;
    if (newest === undefined || newest.ownEndUntilMs !== undefined) return;
    // The end of a generation comes after all its points. The next generation began with it, so that has not lost it.
    const { point = { generation: newest.generation, number: 0, atMs: Number.MAX_SAFE_INTEGER } } = newest;
    if (point.generation + (newest.point ? 0 : 1) >= generation) return;
    const isLost = await this.#deps.control.isPointLost(domain, { owner, point });
    if (isLost === false) return;
    await this.#keepNewest(domain, (state) => isSameState(state, newest), { isCertain: isLost === true });
  }

  /** Keeps the newest state for a week if it is from before another program's write to the VM's own disks. */
  keepUpTo(domain: string, last: Pick<Point, "generation" | "number">): Promise<void> {
    return this.#keepNewest(domain, (state) => isUpTo(state, last), { isCertain: false });
  }

  #keepNewest(
    domain: string,
    isMeant: (state: HeldState) => boolean,
    { isCertain }: { isCertain: boolean },
  ): Promise<void> {
    const { clock, log } = this.#deps;
    return this.#change(domain, async () => {
      const held = await heldStates(this.#deps, domain);
      if (held === undefined || held.newest.ownEndUntilMs !== undefined || !isMeant(held.newest))
        return undefined;
      const facts = { domain, point: nameOfState(held.newest) };
      log.warn("this host's copy may be newer than its VM, and is kept for a week", facts);
      const keptPoints = { ...held, newest: this.#asLater(held.newest) };
      const { atMs, ownEndUntilMs: untilMs = 0 } = keptPoints.newest;
      // Ignore the error: `status` is then urgent without need.
      if (!isCertain)
        await this.#inDoubt.add({ domain, atMs, untilMs }, clock.wallMs()).catch(() => undefined);
      const { known, label, point } = await ownCopy(this.#deps, domain);
      if (point !== undefined) return { keptPoints };
      // A copy that a migration has left has only its label, and kept states count only with a point record.
      const whole = wholeOf(held.newest);
      const record = { domain, source: known!.owner, state: stateFrom(randomUUID(), whole), whole };
      return { keptPoints, point: { ...record, labelledAt: label!.updatedAt } };
    });
  }

  #asLater(state: HeldState): HeldState {
    return { ...state, ownEndUntilMs: this.#deps.clock.wallMs() + OWN_END_KEPT_MS, isLaterState: true };
  }

  /** Returns the VMs with a pin. A check does not count: it goes on after a reboot. */
  pinned(): string[] {
    return [...this.#pins.keys()].filter((id) => this.#pinsOf(id).some((pin) => !this.#ofChecks.has(pin)));
  }

  async endPins(domain: string, reason: string): Promise<void> {
    await this.#end(await this.#locked(domain, async () => this.#pinsOf(domain)), reason);
  }

  /** Keeps the undo logs of this name until the returned function is called. Call that once a record has the name. */
  spareLogs(undo: string): () => void {
    this.#spared.add(undo);
    return () => void this.#spared.delete(undo);
  }

  /**
   * Stores changes of the replica's records. Then updates the pins, and deletes the undo logs that no state needs.
   * `adjust` gets the present states, and returns those that are stored with the changes.
   */
  async commit(
    domain: string,
    changes: Commit,
    adjust?: (held: KeptPointsRecord) => KeptPointsRecord,
  ): Promise<void> {
    await this.#change(domain, async () => {
      const held = adjust && (await heldStates(this.#deps, domain));
      return held === undefined ? changes : { ...changes, keptPoints: adjust!(held) };
    });
  }

  /**
   * Stores that the replica is complete at a newer state. `undo` and `logs` name the undo logs that lead back to the
   * previous state. `keep`: how many states to keep; undefined leaves that number unchanged. If the VM's host has gone
   * back to an earlier state, the previous state may exist nowhere else, and stays for a week. A later state
   * that equals the new one needs no keeping.
   */
  async advance(
    domain: string,
    changes: Commit,
    {
      newest,
      keep,
      ...back
    }: Pick<OlderState, "undo" | "logs"> & { newest: HeldState; keep: number | undefined },
  ): Promise<void> {
    await this.#change(domain, async () => {
      const held = await heldStates(this.#deps, domain);
      const isSame = back.logs.every(({ blocks }) => blocks === 0);
      let before = held?.newest;
      if (before?.isLaterState && isSame) before = asOrdinary(before);
      else if (before && !isSame && isSetBack(before.point, newest.point!)) before = this.#asLater(before);
      const all = held === undefined ? [] : [{ ...before!, ...back }, ...held.older];
      const record = { domain, keep: keep ?? held?.keep ?? 1, newest, older: all };
      // Drop unwanted states at the old end right away: no older state needs their logs.
      const older = all.slice(0, all.findLastIndex(this.#staying(record)) + 1);
      return { ...changes, keptPoints: { ...record, older } };
    });
  }

  /**
   * Drops the states that `keep` no longer covers, and those that `isGivenUp` selects. Pinned states stay.
   * `keepMax` lowers `keep` first.
   */
  async prune(
    domain: string,
    {
      isGivenUp = () => false,
      keepMax = Infinity,
    }: { isGivenUp?(state: HeldState): boolean; keepMax?: number } = {},
  ): Promise<void> {
    await this.#change(domain, async () => {
      const found = await heldStates(this.#deps, domain);
      if (found === undefined) return undefined;
      const held = { ...found, keep: Math.min(found.keep, keepMax) };
      const isEndGivenUp = held.newest.ownEndUntilMs !== undefined && isGivenUp(held.newest);
      const stays = this.#staying({ ...held, older: held.older.filter((state) => !isGivenUp(state)) });
      if (held.older.every(stays) && !isEndGivenUp) return undefined;
      const older: OlderState[] = [];
      for (const state of held.older.toReversed()) {
        if (stays(state)) older.unshift(state);
        else if (older[0] !== undefined) older[0] = await this.#absorb(domain, older[0], state);
      }
      return { keptPoints: { ...held, older, ...(isEndGivenUp && { newest: asOrdinary(held.newest) }) } };
    });
  }

  /**
   * Undoes what a newer point has written to the replica, if one was interrupted. Returns the state that the replica
   * has then; undefined if it is not complete, gets no points, or waits for a handover. May be repeated after a crash.
   * The caller makes sure that no block arrives meanwhile, and that this runs once at a time.
   */
  async goBackToWhole(domain: string): Promise<WholeState | undefined> {
    const { metadata, self, domains } = this.#deps;
    const record = await presentPoint(metadata, { domain, self });
    if (record?.arriving === undefined) return record?.whole;
    const { whole } = record;
    const known = await metadata.domains.get(domain);
    if (whole === undefined || known === undefined) return undefined;
    if (await hasMigration(metadata, "isPromised", domain)) return undefined;
    await restoreFormerCopies(this.#deps, domain);
    const vbds = withFormats(known, await domains.vbds.vbdsOf(known));
    await domains.vbds.gate.refuseUnmounted(vbds);
    const held = await domains.vbds.gate.open(vbds.filter(({ path }) => isPresent(path)));
    try {
      await this.#undoPoint(known, { ...record, whole, arriving: record.arriving }, { vbds, held });
      return whole;
    } finally {
      await domains.vbds.gate.settle(domain);
      for (const file of held) file.close();
    }
  }

  async #undoPoint(
    known: DomainRecord,
    record: Required<PointRecord>,
    { vbds, held }: { vbds: readonly (VbdRecord & CopyFile)[]; held: readonly WritableFile[] },
  ): Promise<void> {
    const { metadata, log, domains } = this.#deps;
    const { domain, whole, arriving, source } = record;
    await this.noteForeignWrite(domain);
    const exact = await exactState(this.#deps, domain);
    // The VM's host assumes that the blocks which it has sent are still here. So store a new `state` before undoing
    // them: that host then compares the replica, even if a crash interrupts this rollback.
    const random = randomUUID();
    // Drop the files' identities: after a crash, the rollback's own writes would look like those of another program.
    const { left: _left, ...undoing } = arriving;
    const point = { ...record, state: random, arriving: undoing };
    const sums = await domains.vbds.sums.editCopy(domain);
    try {
      // Hold the lock, so that no reader opens the outdated checksums meanwhile.
      await this.#locked(domain, async () => {
        for (const vbd of vbds) await this.#forgetSums(vbd, arriving.undo, sums.of(vbd));
        await metadata.journal.commit({ point, sums: await sums.arriving(point) });
      });
      for (const vbd of vbds)
        await this.#rollBack(vbd, arriving.undo, {
          sums: sums.of(vbd),
          held: held.find(({ path }) => path === vbd.path),
        });
      const state = exact === undefined ? random : stateFrom(random, exact);
      const changes = await wholeCommit(this.#deps, known, { source, state, whole });
      // A state with another program's changes differs from its sums, but is not damaged.
      const isChanged = (await this.held(domain))?.newest.isChanged;
      await this.commit(domain, { ...changes, sums: await sums.atRest(isChanged ? [] : changes.vbds) });
    } finally {
      await sums.close();
    }
    log.info("a replica went back to its last whole state", { domain, whole });
  }

  /**
   * Drops the checksums of the blocks that a rollback will restore, also for readers. The undo log masks these stale
   * checksums, but it is truncated before the restored checksums are sealed.
   */
  async #forgetSums({ domain, name, sizeBytes }: VbdRecord, undo: string, sums: SumFile): Promise<void> {
    const file = this.#deps.paths.undoLog(domain, name, undo);
    if (!isPresent(file)) return;
    const all = { start: 0, count: sums.blockCount };
    const blocks = await this.logs.with(file, sizeBytes, async (log) => log.blocks).catch(unlessDamaged);
    sums.forget(blocks ?? all);
    if (blocks === undefined) return;
    for (const pin of this.#pinsOf(domain)) pin.vbds.find((vbd) => vbd.name === name)?.sums.forget(blocks);
  }

  async #rollBack(
    vbd: VbdRecord & CopyFile,
    logName: string,
    { sums, held }: { sums: SumFile; held: WritableFile | undefined },
  ): Promise<void> {
    const { domain, name, sizeBytes } = vbd;
    const file = this.#deps.paths.undoLog(domain, name, logName);
    const hasLog = isPresent(file);
    if (held === undefined && hasLog) throw new StorageError({ code: "STORAGE_NOT_FOUND", path: vbd.path });
    if (held === undefined) return;
    const store = openSummed({ ...vbd, held }, sums);
    try {
      const tellReaders = (): void => {
        for (const pin of this.#pinsOf(domain)) pin.rollBacks += 1;
      };
      if (hasLog) await this.logs.with(file, sizeBytes, (undo) => undo.rollBack(store, tellReaders));
      // Flush even without an undo log: a killed daemon may have enlarged the file without syncing it.
      await store.flush();
    } finally {
      await store.close();
    }
  }

  /**
   * Takes a complete replica back to an older state, one state after the other. The newer ones are lost. Throws
   * POINT_UNKNOWN and STORAGE_CORRUPT before anything is changed. The replica must have no readers, and no point may
   * arrive.
   */
  async goBackTo(domain: string, name: string): Promise<WholeState> {
    const { metadata, self, paths } = this.#deps;
    const { held, state } = await this.find(domain, name);
    const steps = held.older.slice(0, held.older.indexOf(state as OlderState) + 1);
    const { gate } = this.#deps.domains.vbds;
    // Ask the gate now, because each step first gives up the newer state.
    const files =
      steps.length === 0 ? [] : await this.#deps.domains.vbds.vbdsOf((await metadata.domains.get(domain))!);
    for (const vbd of files) await gate.refuseForeign(vbd).then(() => gate.refuseUsed(vbd));
    for (const { undo, logs } of steps)
      for (const { vbd, blocks } of logs)
        await this.logs.with(paths.undoLog(domain, vbd, undo), 0, (log) => log.verify(blocks));
    for (const [index, { undo, logs: _logs, ...newest }] of steps.entries()) {
      const { source } = (await presentPoint(metadata, { domain, self }))!;
      const arriving = { bootId: this.#deps.domains.vbds.bootId, undo };
      const record = { domain, source, state: randomUUID(), whole: wholeOf(newest), arriving };
      // Record the newer state as a point that did not arrive completely, so that `goBackToWhole` undoes it.
      const marks = receivingCommit(this.#deps, record);
      const sums = await this.#deps.domains.vbds.sums.editCopy(domain);
      await this.commit(domain, {
        ...marks,
        sums: await sums.arriving(marks.point).finally(() => sums.close()),
        keptPoints: { domain, keep: held.keep, newest, older: held.older.slice(index + 1) },
      });
      await this.goBackToWhole(domain);
    }
    return wholeOf(state);
  }

  /** Deletes the VM's undo logs if this host owns the VM now, unless they keep its point during post-copy. */
  async forget(domain: string): Promise<void> {
    const { metadata, self, paths } = this.#deps;
    await this.#locked(domain, async () => {
      if ((await metadata.domains.get(domain))?.owner !== self) return;
      if ((await fallbackOf(this.#deps, domain)) === undefined) await removeUndoLogs(paths, domain);
    });
  }

  /** Returns the state with this name, by default the newest one. Throws POINT_UNKNOWN. */
  async find(
    domain: string,
    name: string | undefined,
  ): Promise<{ held: KeptPointsRecord; state: HeldState }> {
    const { metadata, hostName: host } = this.#deps;
    const held = await heldStates(this.#deps, domain);
    const all = held === undefined ? [] : [held.newest, ...held.older];
    const named = all.filter((each) => nameOfState(each) === name);
    // A host restored from a backup reuses point names. Prefer the state from before the restore: it has no other name.
    const state = name === undefined ? all[0] : (named.find(({ isLaterState }) => isLaterState) ?? named[0]);
    if (held !== undefined && state !== undefined) return { held, state };
    throw new NodeError("POINT_UNKNOWN", {
      domain: (await metadata.domains.get(domain))?.name ?? domain,
      host,
      points: all.map(nameOfState),
      ...(name !== undefined && { point: name }),
    });
  }

  /** Returns a predicate: whether an older state must stay, because it is wanted or pinned. */
  #staying({ domain, keep, older }: KeptPointsRecord): (state: OlderState) => boolean {
    const wanted = new Set(wantedOf(older, { keep, nowMs: this.#deps.clock.wallMs() }));
    const pins = this.#pinsOf(domain);
    return (state) => wanted.has(state) || pins.some((pin) => isSameState(pin.state, state));
  }

  /**
   * Copies into the logs of `older` the blocks that only the logs of `newer` have. Returns `older` with the new counts.
   */
  async #absorb(domain: string, older: OlderState, newer: OlderState): Promise<OlderState> {
    const { paths } = this.#deps;
    const counts = new Map(older.logs.map(({ vbd, blocks }) => [vbd, blocks]));
    for (const { vbd, blocks } of newer.logs) {
      await this.logs.with(paths.undoLog(domain, vbd, newer.undo), 0, async (from) => {
        await from.verify(blocks);
        await this.logs.with(paths.undoLog(domain, vbd, older.undo), 0, async (to) => {
          // Throw if the older log has lost blocks: `absorb` would fill the gaps with contents that are too new.
          to.refuseFewer(counts.get(vbd) ?? 0);
          await to.absorb(from);
          counts.set(vbd, to.savedBlocks);
        });
      });
    }
    return { ...older, logs: [...counts].map(([vbd, blocks]) => ({ vbd, blocks })) };
  }

  async #change(domain: string, changesOf: () => Promise<Commit | undefined>): Promise<void> {
    const { metadata, paths, self } = this.#deps;
    const lost: Pin[] = [];
    await this.#locked(domain, async () => {
      const changes = await changesOf();
      if (changes === undefined) return;
      // Commit each change as one synced batch. The commit from `advance` is what makes a recovery point durable.
      await metadata.journal.commit(changes);
      const held = await heldStates(this.#deps, domain);
      const arriving = (await presentPoint(metadata, { domain, self }))?.arriving?.undo;
      for (const pin of this.#pinsOf(domain))
        if (held === undefined || !(await pin.follow(held, arriving).catch(() => false))) lost.push(pin);
      const needed = [...(held?.older ?? []).map(({ undo }) => undo), ...this.#spared];
      await removeUndoLogs(paths, domain, arriving === undefined ? needed : [...needed, arriving]);
    });
    await this.#end(
      lost,
      "another program has changed the replica, or it cannot go back to that point any more",
    );
  }

  async #end(pins: readonly Pin[], reason: string): Promise<void> {
    for (const pin of pins)
      await pin.end(reason).catch((error: unknown) => {
        this.#deps.log.warn("a backup, restore or test boot did not release its recovery point cleanly", {
          domain: pin.domain.id,
          error,
        });
      });
  }

  #pinsOf(domain: string): Pin[] {
    const pins = (this.#pins.get(domain) ?? []).filter(({ isReleased }) => !isReleased);
    if (pins.length === 0) this.#pins.delete(domain);
    return pins;
  }

  #locked<T>(domain: string, work: () => Promise<T>): Promise<T> {
    return this.#deps.domains.locks.points.run(domain, work);
  }
}

function asOrdinary({ ownEndUntilMs: _untilMs, isLaterState: _isLater, ...state }: HeldState): HeldState {
  return state;
}
