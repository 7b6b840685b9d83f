/**
 * One writer's change of this host's copy of a VM: a recovery point that arrives, or the pre-copy of a migration
 * (POINTS.md §22.3). Each writer has its own loop for the blocks.
 *
 *    open ──▶ mark, openFiles, openLogs ──▶ the writer's blocks ──▶ complete, or abandon
 */

import { fileIdOf, type HeldFile } from "../../../storage/files/held-file.ts";
import type { WritableFile } from "../../../storage/files/writable-file.ts";
import type { SharedLog } from "../../../storage/logs/open-undo-logs.ts";
import type { Commit } from "../../../storage/metadata/migration-journal.ts";
import type { KeptPointsRecord } from "../../../storage/metadata/point-records.ts";
import type { DomainRecord, PointRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import type { DiskSums } from "../domains/disks/disk-sums.ts";
import { type CopyStateDeps, receivingCommit } from "./copy-state.ts";
import type { KeptPoints } from "./kept-points.ts";

type Deps = Pick<CopyStateDeps, "self" | "metadata" | "paths" | "clock" | "domains">;

type Marking = {
  kept: KeptPoints;
  /** The name of the undo logs that lead back to the last complete state. */
  undo: string;
  /** Stored in the same batch. */
  changes?: Commit;
  /** The disks whose files are new. */
  created?: readonly string[];
  /** Replaces the reason in the copy's label. */
  reason?: string;
};

export type EditLog = SharedLog & { path: string };

export class CopyEdit {
  /** The caller closes them. */
  readonly sums: DiskSums;
  readonly #deps: Deps;
  readonly #domain: string;
  #record: PointRecord | undefined;
  #files: readonly { path: string; id: string | undefined }[] = [];
  #spoilt: string | undefined;
  #logs: (EditLog | undefined)[] = [];

  private constructor(deps: Deps, domain: string, sums: DiskSums) {
    this.#deps = deps;
    this.#domain = domain;
    this.sums = sums;
  }

  /** Call this before the copy's files or their records change. */
  static async open(deps: Deps, domain: string): Promise<CopyEdit> {
    return new CopyEdit(deps, domain, await deps.domains.vbds.sums.editCopy(domain));
  }

  /** The copy's record, from `mark` until the edit has ended. */
  get record(): PointRecord | undefined {
    return this.#record;
  }

  /**
   * Stores that the copy is being written. Call this before a file is written or enlarged: otherwise a crash would leave
   * what looks like another program's change.
   */
  async mark(
    from: Pick<PointRecord, "source" | "state" | "whole">,
    { kept, undo, changes, created = [], reason }: Marking,
  ): Promise<void> {
    const domain = this.#domain;
    const arriving = { bootId: this.#deps.domains.vbds.bootId, undo };
    const marks = receivingCommit(this.#deps, { ...from, domain, arriving }, reason);
    const sums = await this.sums.arriving(marks.point);
    await kept.commit(
      domain,
      { ...changes, ...marks, sums },
      from.whole && ((held) => withoutLogsOf(created, held)),
    );
    this.#record = marks.point;
  }

  /** Asks the gate for the files. The caller closes the handles, and keeps the files open while it writes. */
  async openFiles(vbds: readonly VbdRecord[]): Promise<WritableFile[]> {
    const held = await this.#deps.domains.vbds.gate.open(vbds, { isRoutine: true });
    this.#files = held.map(({ path, link }) => ({ path, id: fileIdOf(link) }));
    return held;
  }

  /** Notes that another program has written to a disk's file during the edit. Returns the new `displacement`. */
  spoil(vbd: number, writer: string): string {
    this.#spoilt = `${writer} has written to ${this.#files[vbd]!.path}`;
    return this.#spoilt;
  }

  /** Says which path lacks the written blocks, because its file was deleted, replaced or spoilt; undefined if none does. */
  get displacement(): string | undefined {
    if (this.#spoilt !== undefined) return this.#spoilt;
    const file = this.#files.find(({ path, id }) => fileIdOf(path) !== id);
    return file && `another program has deleted or replaced ${file.path}`;
  }

  /** Per disk: its undo log. Empty while none is open. */
  get logs(): readonly (EditLog | undefined)[] {
    return this.#logs;
  }

  /** Opens or creates the undo log of each disk that is not undefined. If one fails, none stays open. */
  async openLogs(
    undo: string,
    disks: readonly ({ name: string; sizeBytes: number } | undefined)[],
  ): Promise<void> {
    const { paths, domains } = this.#deps;
    try {
      for (const disk of disks) {
        const path = disk && paths.undoLog(this.#domain, disk.name, undo);
        this.#logs.push(
          path === undefined ? path : { ...(await domains.vbds.undoLogs.open(path, disk!.sizeBytes)), path },
        );
      }
    } catch (error) {
      await this.closeLogs();
      throw error;
    }
  }

  /**
   * Ends the edit, because the copy has reached its new state. `store` makes that durable, unless a migration's journal
   * has. If it fails, the edit can still be abandoned.
   */
  async complete(store?: () => Promise<void>): Promise<void> {
    await this.closeLogs();
    await store?.();
    this.#record = undefined;
  }

  /**
   * Ends an edit that has failed. Its files must be synced and closed. Stores their fingerprints, so that another
   * program's write is noticed, and the next writer needs no comparison. Without this, the copy is left as after a kill.
   */
  async abandon(disks: Pick<DomainRecord, "id" | "vbds">, held?: readonly HeldFile[]): Promise<void> {
    const { domains, metadata } = this.#deps;
    await this.closeLogs();
    const record = this.#record;
    this.#record = undefined;
    if (record?.arriving === undefined) return;
    const vbds = await domains.vbds.identify(disks, held);
    const left = vbds.flatMap(({ identity }) => (identity === undefined ? [] : [identity]));
    if (left.length < vbds.length) return;
    const point = { ...record, arriving: { ...record.arriving, left } };
    await metadata.journal.commit({ point, sums: await this.sums.atRest(vbds) });
  }

  /** Keeps their files. Idempotent. */
  async closeLogs(): Promise<void> {
    await Promise.all(this.#logs.splice(0).map((log) => log?.release()));
  }
}

/**
 * Returns `held` without `ownBlocks`, which the next write makes wrong. Also drops the older points that need an undo
 * log of a disk in `created`, because that log belongs to the disk's former file.
 */
function withoutLogsOf(
  created: readonly string[],
  { ownBlocks: _own, ...held }: KeptPointsRecord,
): KeptPointsRecord {
  const lost = held.older.findIndex(({ logs }) => logs.some(({ vbd }) => created.includes(vbd)));
  return lost < 0 ? held : { ...held, older: held.older.slice(0, lost) };
}
