/**
 * Keeps a replica's recovery point usable while a migration writes to the replica (POINTS.md §22.4). Pre-copy counts as
 * a point that arrives: the old contents of each block go to an undo log first. If the migration fails, the
 * replica is left as after an interrupted point. After the handover, `postcopy-undo.ts` continues the logs.
 */

import { randomUUID } from "node:crypto";
import { statSync } from "node:fs";
import { assert, messageOf } from "../../../protocol/errors.ts";
import type { DomainDescription, PointsLost, VbdIndex } from "../../../protocol/messages.ts";
import { nameOfState } from "../../../protocol/points/kept.ts";
import { BLOCK_SIZE_BYTES, type BlockRun } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import type { SpaceMeter } from "../../../storage/files/free-space.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import { occupiedBytes } from "../../../storage/files/path-size.ts";
import { isBootable, type OwnCopy, ownCopy } from "../../../storage/metadata/own-copy.ts";
import { presentPoint } from "../../../storage/metadata/point-repository.ts";
import type { DomainRecord, PointRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import { NodeError } from "../../errors/errors.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";
import type { CopyEdit } from "./copy-edit.ts";
import { haveSameVbds } from "./copy-files.ts";
import { CUT_SHORT, overwrittenLabel } from "./copy-labels.ts";
import {
  type CopyStateDeps,
  exactState,
  hasAllFiles,
  isUntouched,
  stateFrom,
  type WholeState,
} from "./copy-state.ts";
import { foreignWriteOf } from "./foreign-writes.ts";
import type { KeptPoints } from "./kept-points.ts";
import { type Fallback, noteFallback, withoutWayBack } from "./postcopy-undo.ts";

export type PrecopyUndoDeps = CopyStateDeps & {
  kept: KeptPoints;
  room: Pick<ReceptionRoom, "meter" | "demand">;
  hostName: string;
};

/** The replica as the migration has found it. `point` is the record for the time in which the migration writes. */
type Replica = {
  known: DomainRecord;
  /** The name of the undo logs that lead back to its point, if it is not complete. */
  undo: string | undefined;
  files: readonly VbdRecord[];
  point: Pick<PointRecord, "domain" | "source" | "state"> & { whole: WholeState };
};

/** A comparison reads the whole disks. That counts as faster than sending this share of their data again. */
const RESENT_SHARE_MAX = 0.1;
const RESENT_BYTES_MIN = 1 << 20;

/**
 * Whether the next migration should compare the replica as a failed one has left it. A rollback would save the comparison,
 * if the replica's point is certain, but the blocks that had arrived would be sent again.
 */
export async function isWorthContinuing(deps: PrecopyUndoDeps, domain: string): Promise<boolean> {
  const { metadata, self, paths, kept } = deps;
  const { whole, arriving } = (await presentPoint(metadata, { domain, self })) ?? {};
  if (whole === undefined || arriving === undefined) return false;
  if ((await metadata.replicas.get(domain, self))?.reason !== CUT_SHORT) return false;
  let [arrivedBytes, dataBytes] = [0, 0];
  for (const { name, path, sizeBytes } of await metadata.vbds.list(domain)) {
    const log = paths.undoLog(domain, name, arriving.undo);
    if (!isPresent(log) || !isPresent(path)) continue;
    arrivedBytes += await kept.logs.with(
      log,
      sizeBytes,
      async ({ savedBlocks }) => savedBlocks * BLOCK_SIZE_BYTES,
    );
    dataBytes += occupiedBytes(path);
  }
  if (arrivedBytes < RESENT_BYTES_MIN) return false;
  return arrivedBytes > dataBytes * RESENT_SHARE_MAX || (await exactState(deps, domain)) === undefined;
}

/**
 * Describes the copy that the VM has left here, if that is its replica, and has got no point yet. Any other old copy gets no
 * undo logs, so that a way back only writes the changes.
 */
async function leftReplica(
  { metadata, self }: PrecopyUndoDeps,
  { known, label }: OwnCopy,
): Promise<{ source: string; whole: WholeState } | undefined> {
  if (known === undefined || known.owner === self || !isBootable(label)) return undefined;
  const terms = await metadata.terms.get(known.id);
  // Until the new owner tells its schedules, this host has its own former ones. It stands in for the new owner.
  const [schedules, meant] =
    terms === undefined || terms.owner === self
      ? [await metadata.replications.list(known.id), known.owner]
      : [terms.schedules, self];
  const isReplica = schedules.some(({ host, everyMs }) => host === meant && everyMs !== undefined);
  return isReplica ? { source: known.owner, whole: { generation: label.generation } } : undefined;
}

export class PrecopyUndo {
  /** Called when the point is given up. */
  onLost: (lost: PointsLost) => void = () => {};
  /** The operator lets the point go if its undo logs have no room. Otherwise the migration fails then. */
  mayDropPoint = false;
  readonly #deps: PrecopyUndoDeps;
  readonly #replica: Replica;
  readonly #name: string;
  readonly #meter: SpaceMeter;
  #edit: CopyEdit | undefined;
  /** The names of the migration's disks. */
  #names: readonly string[] = [];
  readonly #saving = new Set<Promise<void>>();
  #fallback: Fallback | undefined;
  #givingUp: Promise<void> | undefined;

  private constructor(deps: PrecopyUndoDeps, replica: Replica) {
    this.#deps = deps;
    this.#replica = replica;
    this.#name = replica.undo ?? randomUUID();
    // Name no arrival, so that the logs leave the space alone that is reserved for the migration's own blocks.
    this.#meter = deps.room.meter({ folder: deps.paths.domainFolder(replica.known.id) });
  }

  /** Returns undefined if the replica has no usable point. Continues the undo logs of one that is not complete. */
  static async of(deps: PrecopyUndoDeps, domain: DomainDescription): Promise<PrecopyUndo | undefined> {
    const { kept, domains } = deps;
    const { id } = domain;
    const copy = await ownCopy(deps, id);
    const { known } = copy;
    const left = copy.point === undefined ? await leftReplica(deps, copy) : undefined;
    const record = copy.point ?? left;
    if (known === undefined || record?.whole === undefined || !hasAllFiles(copy)) return undefined;
    if ((await kept.held(id))?.newest.isChanged || (await foreignWriteOf(deps, id))?.isWritten)
      return undefined;
    const undo = copy.point?.arriving?.undo;
    const exactNow = async (): Promise<WholeState | undefined> =>
      left !== undefined && (await isUntouched(copy)) ? left.whole : exactState(deps, id);
    const exact = undo === undefined && haveSameVbds(known, domain) ? await exactNow() : undefined;
    // The VM's host does not count the migration's blocks as sent to the replica, so the replica gets a new state.
    const state = exact === undefined ? randomUUID() : stateFrom(randomUUID(), exact);
    const point = { domain: id, source: record.source, state, whole: record.whole };
    return new PrecopyUndo(deps, { known, undo, files: await domains.vbds.vbdsOf(known), point });
  }

  /** False once the point was given up. */
  get keepsPoint(): boolean {
    return this.#givingUp === undefined;
  }

  /** The point for the time after the handover, once the logs are open. */
  get fallback(): Fallback | undefined {
    return this.keepsPoint ? this.#fallback : undefined;
  }

  /** Stores that the replica is being written. Call this before its files or their records change. */
  async begin(edit: CopyEdit): Promise<void> {
    if (!this.keepsPoint) return;
    await edit.mark(this.#replica.point, { kept: this.#deps.kept, undo: this.#name, reason: CUT_SHORT });
    this.#edit = edit;
  }

  /**
   * Opens the undo logs for the files that the migration writes to. Returns what has to be stored with their records:
   * the VM's record, if a disk has grown. Undefined if the point is given up. `replaced`: the disks whose files
   * stay as they are, because the migration writes to new ones.
   */
  async open(
    vbds: readonly VbdRecord[],
    { replaced, migration }: { replaced: readonly string[]; migration: string },
  ): Promise<{ domain?: DomainRecord } | undefined> {
    const { known, files } = this.#replica;
    const fileOf = (name: string): VbdRecord | undefined =>
      replaced.includes(name) ? undefined : files.find((file) => file.name === name);
    // A disk gets another path only if its own has gone, or has come to lead to other data, since `of`.
    const moved = vbds.find(({ name, path }) => (fileOf(name)?.path ?? path) !== path);
    if (moved !== undefined) await this.#withoutLog(`${fileOf(moved.name)!.path} has gone`);
    if (!this.keepsPoint) return undefined;
    const sized = known.vbds.map((vbd) => {
      const { sizeBytes } = vbds.find(({ name }) => name === vbd.name && !replaced.includes(name)) ?? vbd;
      return { ...vbd, sizeBytes };
    });
    this.#names = vbds.map(({ name }) => name);
    const disks = vbds.flatMap(({ name }) => (fileOf(name) === undefined ? [] : [name]));
    const point = this.#edit?.record as Required<PointRecord>;
    this.#fallback = { migration, known: { ...known, vbds: sized }, disks, point };
    try {
      await this.#edit!.openLogs(
        this.#name,
        vbds.map((vbd) => fileOf(vbd.name) && vbd),
      );
      await noteFallback(this.#deps, this.#fallback);
    } catch (error) {
      await this.#withoutLog(`its undo log cannot be created: ${messageOf(error)}`);
      return undefined;
    }
    return haveSameVbds(known, { vbds: sized }) ? {} : { domain: { ...known, vbds: sized } };
  }

  /**
   * Resolves when these blocks may be overwritten: their old contents are durable in the undo log, or the point was given
   * up. Throws POINTS_KEPT.
   */
  async save(vbd: VbdIndex, store: BlockStore, runs: readonly BlockRun[]): Promise<void> {
    const log = this.#edit?.logs[vbd]?.log;
    if (!this.keepsPoint || !this.#fallback?.disks.includes(this.#names[vbd]!)) return this.#givingUp;
    assert(log !== undefined, "a block arrives after the undo logs were closed");
    const unsaved = runs.filter((run) => !log.has(run));
    if (unsaved.length === 0) return;
    const bytes = unsaved.reduce((sum, { count }) => sum + count * BLOCK_SIZE_BYTES, 0);
    if (!this.#meter.take(bytes) && !(await this.#hasMadeRoom(bytes)))
      return this.#withoutLog("there is no space for its undo log");
    if (!this.keepsPoint) return this.#givingUp;
    const saving = log.save(store, unsaved).finally(() => this.#saving.delete(saving));
    this.#saving.add(saving);
    await saving.catch((error: unknown) =>
      this.#withoutLog(`its undo log cannot be written: ${messageOf(error)}`),
    );
  }

  /** Deletes files that this host can do without. Returns whether `bytes` fit now. */
  #hasMadeRoom(bytes: number): Promise<boolean> {
    const { room, paths } = this.#deps;
    return room.demand(bytes, { folder: paths.domainFolder(this.#replica.known.id) }).then(
      () => true,
      () => false,
    );
  }

  /** Throws POINTS_KEPT, unless the operator lets the point go. */
  async #withoutLog(reason: string): Promise<void> {
    if (this.mayDropPoint || !this.keepsPoint) return this.giveUp(reason);
    const { known, point } = this.#replica;
    const what = `point ${nameOfState(point.whole)}`;
    throw new NodeError("POINTS_KEPT", { domain: known.name, host: this.#deps.hostName, what, reason });
  }

  /** Like `#withoutLog`, if `error` is DESTINATION_FULL, and the undo logs take the space that is lacking. */
  async giveWay(error: unknown): Promise<boolean> {
    if (!(error instanceof NodeError) || error.code !== "DESTINATION_FULL" || !this.keepsPoint) return false;
    const { neededBytes = 0, freeBytes = 0, reservedBytes = 0 } = error.detail as Record<string, number>;
    let freedBytes = 0;
    for (const { domain, name, path } of this.#replica.files) {
      const log = this.#deps.paths.undoLog(domain, name, this.#name);
      if (isPresent(log) && statSync(log).dev === statSync(path).dev) freedBytes += occupiedBytes(log);
    }
    if (freeBytes + freedBytes < neededBytes + reservedBytes) return false;
    await this.#withoutLog("the migration needs the space of its undo log");
    return true;
  }

  /** Stores that the replica has no point any more, and deletes the undo logs. Idempotent. */
  giveUp(reason: string, { isSetAside = false } = {}): Promise<void> {
    this.#givingUp ??= this.#giveUp(reason, { isSetAside });
    return this.#givingUp;
  }

  async #giveUp(reason: string, { isSetAside }: { isSetAside: boolean }): Promise<void> {
    const { kept, metadata, self, clock, log } = this.#deps;
    const { domain, whole } = this.#replica.point;
    await this.close();
    // The point's record counts as long as the label has its time.
    const record = await metadata.points.get(domain);
    const updatedAt = Math.max(clock.wallMs(), (record?.labelledAt ?? 0) + 1);
    await kept.commit(domain, {
      replicas: [overwrittenLabel({ domain, host: self, updatedAt }, whole)],
      ...(record && { point: withoutWayBack(record) }),
    });
    if (isSetAside) return;
    const point = nameOfState(whole);
    log.warn("a migration overwrites a recovery point, which is lost if the migration fails", {
      domain,
      point,
      reason,
    });
    this.onLost({ points: [point], reason });
  }

  /** Closes the undo logs, and keeps their files. Idempotent. */
  async close(): Promise<void> {
    await Promise.allSettled(this.#saving);
    await this.#edit?.closeLogs();
  }

  /** Call this when the migration has failed, and has flushed and closed the files. */
  async abandon(): Promise<void> {
    const { id, vbds } = this.#replica.known;
    if (this.keepsPoint) await this.#edit?.abandon({ id, vbds });
  }
}
