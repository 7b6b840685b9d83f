/**
 * Keeps a replica's recovery point from the handover of a migration until its last block is on disk (POINTS.md §22.4).
 * The guest's writes and the arriving blocks pass the undo logs of pre-copy. If the source is lost meanwhile, this
 * *fallback* is the only complete state of the VM.
 *
 * The handover makes the point's record void, so that nothing rolls back under the guest. A note beside the undo logs
 * says which migration continues them. It is written in pre-copy, so the handover has no more to write.
 */

import { readFile } from "node:fs/promises";
import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import type { PointsLost } from "../../../protocol/messages.ts";
import { nameOfState } from "../../../protocol/points/kept.ts";
import { BLOCK_SIZE_BYTES, type BlockRun } from "../../../protocol/units.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { isDiskFull, StorageError } from "../../../storage/errors.ts";
import type { SpaceMeter } from "../../../storage/files/free-space.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import type { SharedLog } from "../../../storage/logs/open-undo-logs.ts";
import type { UndoLog } from "../../../storage/logs/undo-log.ts";
import { type OldContents, UndoStore } from "../../../storage/logs/undo-store.ts";
import { postCopies } from "../../../storage/metadata/journal-queries.ts";
import { DomainRecord, type PointRecord } from "../../../storage/metadata/records.ts";
import { checkedJson, parseCheckedJson } from "../../system/checked-json.ts";
import { replaceFile } from "../../system/replace-file.ts";
import type { DataDeps } from "../deps.ts";
import { removeUndoLogs } from "../domains/copies/undo-files.ts";
import type { HostDomains } from "../domains/host-domains.ts";
import type { ReceptionRoom } from "../transfer/reception-room.ts";

type FallbackDeps = DataDeps<"metadata" | "paths">;
export type PostcopyUndoDeps = FallbackDeps &
  DataDeps<"log"> & { domains: Pick<HostDomains, "vbds">; room: Pick<ReceptionRoom, "meter"> };

/** `known`: the VM's record at the point. `disks`: those that have an undo log. */
const Note = z.object({ migration: z.string(), known: DomainRecord, disks: z.array(z.string()) });

export type Fallback = z.infer<typeof Note> & { point: Required<PointRecord> };

/** The note has the name of an undo log, so that it is deleted with them. No disk can have this name. */
const NOTE = "~migration";

/** Durably notes that the migration continues the point's undo logs after its handover. */
export function noteFallback({ paths }: FallbackDeps, { point, ...note }: Fallback): Promise<void> {
  return replaceFile(paths.undoLog(point.domain, NOTE, point.arriving.undo), checkedJson(note));
}

/**
 * Returns the point that a VM in post-copy has kept. It can be rolled back to only while blocks are missing: afterwards
 * the guest may use its disks directly.
 */
export async function fallbackOf(deps: FallbackDeps, domain: string): Promise<Fallback | undefined> {
  const { metadata, paths } = deps;
  const migration = (await postCopies(metadata)).find((each) => each.domain === domain)?.migration;
  const point = migration === undefined ? undefined : await metadata.points.get(domain);
  if (point?.whole === undefined || point.arriving === undefined) return undefined;
  const { whole, arriving } = point;
  // A note that cannot be read keeps no point. `PostcopyUndo.resume` makes that final.
  const note = await readFile(paths.undoLog(domain, NOTE, arriving.undo), "utf8")
    .then((text) => Note.parse(parseCheckedJson(text)))
    .catch(() => undefined);
  if (note === undefined || note.migration !== migration) return undefined;
  const hasLogs = note.disks.every((disk) => isPresent(paths.undoLog(domain, disk, arriving.undo)));
  return hasLogs ? { ...note, point: { ...point, whole, arriving } } : undefined;
}

/** Returns the record by which no undo log leads back to the point, even if a loss of power undoes their deletion. */
export function withoutWayBack({ whole: _whole, arriving: _arriving, ...point }: PointRecord): PointRecord {
  return point;
}

/** The undo logs ask this whether the source is connected, and report lost points through it. */
export type SourceLink = { isUp(): boolean; pointsLost(lost: PointsLost): void };

export class PostcopyUndo {
  readonly #deps: PostcopyUndoDeps;
  readonly #fallback: Fallback;
  readonly #source: SourceLink;
  readonly #mayDropPoint: boolean;
  readonly #meter: SpaceMeter;
  readonly #logs = new Set<SharedLog>();
  #isOver = false;
  #givingUp: Promise<void> | undefined;

  /** `mayDropPoint`: the operator lets the point go if its undo logs have no room. A restart of the daemon forgets that. */
  constructor(deps: PostcopyUndoDeps, fallback: Fallback, source: SourceLink, { mayDropPoint = false } = {}) {
    this.#mayDropPoint = mayDropPoint;
    this.#deps = deps;
    this.#fallback = fallback;
    this.#source = source;
    this.#meter = deps.room.meter({ folder: deps.paths.domainFolder(fallback.point.domain) });
  }

  /** Goes on after a restart of the daemon. Call this before the disks are opened. */
  static async resume(
    deps: PostcopyUndoDeps,
    domain: string,
    source: SourceLink,
  ): Promise<PostcopyUndo | undefined> {
    const fallback = await fallbackOf(deps, domain);
    if (fallback !== undefined) return new PostcopyUndo(deps, fallback, source);
    const point = await deps.metadata.points.get(domain);
    if (point?.arriving !== undefined) await deps.metadata.journal.commit({ point: withoutWayBack(point) });
    return undefined;
  }

  /** Returns a store in front of the disk's file, which it then owns. Reads nothing if pre-copy has the log open. */
  async over(disk: string, file: BlockStore): Promise<BlockStore> {
    const { paths, domains } = this.#deps;
    const { point, disks } = this.#fallback;
    if (this.#isOver || !disks.includes(disk)) return file;
    const shared = await domains.vbds.undoLogs
      .open(paths.undoLog(point.domain, disk, point.arriving.undo), file.sizeBytes)
      .catch((error: unknown) => this.#failed(error));
    if (shared === undefined) return file;
    this.#logs.add(shared);
    const old: OldContents = {
      has: (run) => this.#isOver || shared.log.has(run),
      save: (store, runs) => this.#save(shared.log, store, runs),
      grow: (blockCount) => shared.log.grow(blockCount),
    };
    return new UndoStore(file, old, shared.release);
  }

  async #save(log: UndoLog, store: BlockStore, runs: readonly BlockRun[]): Promise<void> {
    if (this.#givingUp !== undefined) return this.#givingUp;
    const bytes = runs.reduce((sum, { count }) => sum + count * BLOCK_SIZE_BYTES, 0);
    // Otherwise the point is worth the space that this host keeps in reserve.
    if (this.#mayDropPoint && !this.#meter.take(bytes) && this.#source.isUp())
      return this.#giveUp("there is no space for its undo log");
    await log.save(store, runs).catch((error: unknown) => this.#failed(error));
  }

  /**
   * A write that lacks space for the log waits, like any write to a full disk. A damaged log has lost the point already. A log
   * on a failing disk would stop the guest for good, so it is given up while the source can still send its blocks.
   */
  async #failed(error: unknown): Promise<undefined> {
    if (this.#isOver) return;
    const isDamaged = error instanceof StorageError && error.code === "STORAGE_CORRUPT";
    const mayGiveWay = this.#source.isUp() && (this.#mayDropPoint || !isDiskFull(error));
    if (!isDamaged && !mayGiveWay) throw error;
    await this.#giveUp(`its undo log cannot be written: ${messageOf(error)}`);
  }

  #giveUp(reason: string): Promise<void> {
    const { metadata, log } = this.#deps;
    const { point } = this.#fallback;
    this.#givingUp ??= metadata.journal.commit({ point: withoutWayBack(point) }).then(
      async () => {
        const name = nameOfState(point.whole);
        log.warn("post-copy overwrites a recovery point", { domain: point.domain, point: name, reason });
        this.#source.pointsLost({ points: [name], reason });
        await this.end();
      },
      (error: unknown) => {
        this.#givingUp = undefined;
        throw error;
      },
    );
    return this.#givingUp;
  }

  /** Lets writes pass, and deletes the logs. Call this once the records say that the point is over. Never rejects. */
  async end(): Promise<void> {
    const { paths, log } = this.#deps;
    const { domain } = this.#fallback.point;
    this.#isOver = true;
    try {
      await Promise.all([...this.#logs].map((shared) => shared.release()));
      await removeUndoLogs(paths, domain);
    } catch (error) {
      log.info("undo logs were not deleted", { domain, error });
    }
  }
}
