/**
 * Pins one state of a replica, so that it can be read while newer recovery points arrive. A block's contents are in the
 * first undo log (segment) that has the block, or else in the replica's file. After reading the file, check the logs
 * again: a point may have saved and overwritten the block meanwhile.
 */

import { isSameState, nameOfState } from "../../../protocol/points/kept.ts";
import { BLOCK_SIZE_BYTES } from "../../../protocol/units.ts";
import { unsavedWarning } from "../../../protocol/unsaved-disks.ts";
import type { BlockStore } from "../../../storage/blocks/block-store.ts";
import { isPresent } from "../../../storage/files/missing.ts";
import { sizeOfPath } from "../../../storage/files/path-size.ts";
import type { OpenUndoLogs, SharedLog } from "../../../storage/logs/open-undo-logs.ts";
import { PointView } from "../../../storage/logs/point-view.ts";
import type { UndoSegment } from "../../../storage/logs/undo-log.ts";
import type { HeldState, KeptPointsRecord, OlderState } from "../../../storage/metadata/point-records.ts";
import type { DomainRecord, VbdRecord } from "../../../storage/metadata/records.ts";
import type { SumFile } from "../../../storage/sums/sum-file.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import { NodeError } from "../../errors/errors.ts";
import { openCopy } from "../attachment/copy-attachment.ts";
import type { HostSums } from "../domains/disks/host-sums.ts";
import { withFormats } from "../domains/disks/qcow2-vbds.ts";

export type PinnedVbd = {
  name: string;
  /** The replica's file or device. It may become larger than `sizeBytes`. */
  path: string;
  sizeBytes: number;
  /** Checksums of the blocks that no undo log overrides. Read-only, and closed when the pin is released. */
  sums: SumFile;
  /** The undo logs from the pinned state to the present one, the oldest first. Call this again after every `await`. */
  segments(): readonly UndoSegment[];
};

export type PinnedPoint = {
  readonly state: HeldState;
  /** The point's name, such as `7.412`, or `7.end` for the end of a generation. */
  readonly name: string;
  readonly atMs: number;
  readonly isFrozen: boolean;
  readonly domain: DomainRecord;
  readonly vbds: readonly PinnedVbd[];
  /**
   * Rises whenever a log is rolled back into the replica. A read of the replica's file during that has to be repeated.
   */
  readonly rollBacks: number;
  /** The error of the first read that has met damage. */
  readonly damage: NodeError | undefined;
  /** A warning for the user: the point lacks a disk, or another program may have changed its disks. */
  readonly warning?: string | undefined;
  /** Opens a disk as it was at the point. A read of a damaged block fails with REPLICA_DAMAGED. */
  open(vbd: PinnedVbd): BlockStore;
  /**
   * Call this when all is read. Throws POINT_CHANGED if another program has written to the replica meanwhile, and
   * REPLICA_DAMAGED if a read has met damage.
   */
  refuseChanged(): Promise<void>;
  release(): Promise<void>;
};

export type PinRequest = {
  /** The state's name; by default the newest one. */
  point?: string | undefined;
  /** Skips the checks for external writes and damaged undo logs, because the caller verifies the files itself. */
  isForCheck?: boolean;
  /** Called and awaited when the replica is needed for something else. The pin is released afterwards. */
  onEnd(reason: string): Promise<void>;
};

type PinDeps = {
  paths: Pick<HostPaths, "undoLog">;
  logs: OpenUndoLogs;
  onEnd: PinRequest["onEnd"];
  /** This host's name. */
  host: string;
  refuseChanged?(): Promise<void>;
  onDamage?(): void;
};

type Pinned = {
  state: HeldState;
  domain: DomainRecord;
  vbds: readonly Omit<PinnedVbd, "segments">[];
  warning?: string | undefined;
};

export class Pin implements PinnedPoint {
  readonly state: HeldState;
  readonly name: string;
  readonly atMs: number;
  readonly isFrozen: boolean;
  readonly domain: DomainRecord;
  readonly vbds: readonly PinnedVbd[];
  readonly warning: string | undefined;
  rollBacks = 0;
  isReleased = false;
  damage: NodeError | undefined;
  readonly #deps: PinDeps;
  #logs: readonly (readonly SharedLog[])[] = [];

  constructor(deps: PinDeps, { state, domain, vbds, warning }: Pinned) {
    const lack = unsavedWarning(`point ${nameOfState(state)}`, domain);
    this.warning = [warning, lack].filter((text) => text !== undefined).join("; ") || undefined;
    this.#deps = deps;
    this.state = state;
    this.name = nameOfState(state);
    this.atMs = state.atMs;
    this.isFrozen = state.isFrozen === true;
    this.domain = domain;
    this.vbds = vbds.map(({ name, path, sizeBytes, sums }, index) => {
      return { name, path, sizeBytes, sums, segments: () => this.#segments(index) };
    });
  }

  /**
   * Opens the logs that lead to the pinned state now. `arriving`: the name of the logs of a point that arrives. Returns
   * false if the replica cannot go back to that state any more, or another program has changed it since it was pinned.
   * Throws STORAGE_CORRUPT.
   */
  async follow({ newest, older }: KeptPointsRecord, arriving: string | undefined): Promise<boolean> {
    const depth = [newest, ...older].findIndex((state) => isSameState(state, this.state));
    if (depth < 0 || ([newest, ...older][depth]!.isChanged && !this.state.isChanged)) return false;
    const chain: Pick<OlderState, "undo" | "logs">[] = older.slice(0, depth).toReversed();
    if (arriving !== undefined) chain.push({ undo: arriving, logs: [] });
    const { paths, logs } = this.#deps;
    let unused: readonly (readonly SharedLog[])[] = [];
    const opened = this.vbds.map((): SharedLog[] => []);
    try {
      unused = opened;
      for (const [index, { name, sizeBytes }] of this.vbds.entries())
        for (const { undo, logs: counts } of chain) {
          const file = paths.undoLog(this.domain.id, name, undo);
          if (!isPresent(file)) continue;
          const shared = await logs.open(file, sizeBytes);
          opened[index]!.push(shared);
          shared.log.refuseFewer(counts.find(({ vbd }) => vbd === name)?.blocks ?? 0);
        }
      if (!this.isReleased) [unused, this.#logs] = [this.#logs, opened];
    } finally {
      await releaseAll(unused);
    }
    return true;
  }

  /** Reads all logs that lead to the pinned state. Throws STORAGE_CORRUPT. */
  async verify(): Promise<void> {
    // Begin all checks now: a log that `follow` releases meanwhile is closed only after its check.
    await Promise.all(this.#logs.flat().map(({ log }) => log.verify(0)));
  }

  open(vbd: PinnedVbd): BlockStore {
    const way = { segments: () => vbd.segments(), rollBacks: () => this.rollBacks };
    const errorFor = (block: number): Error => {
      const names = { domain: this.domain.name, host: this.#deps.host, point: this.name, vbd: vbd.name };
      const error = new NodeError("REPLICA_DAMAGED", { ...names, offset: block * BLOCK_SIZE_BYTES });
      if (this.damage === undefined) this.#deps.onDamage?.();
      this.damage ??= error;
      return error;
    };
    const copy = withFormats(this.domain, [vbd])[0]!;
    const foundBytes = copy.isQcow2 ? vbd.sizeBytes : sizeOfPath(vbd.path);
    if (foundBytes < vbd.sizeBytes) throw errorFor(Math.floor(foundBytes / BLOCK_SIZE_BYTES));
    const file = openCopy(copy);
    // Skip checksums if the operator chose a state that another program has modified: they would not match.
    return new PointView(file, way, this.state.isChanged ? undefined : { sums: vbd.sums, errorFor });
  }

  async refuseChanged(): Promise<void> {
    await this.#deps.refuseChanged?.();
    if (this.damage !== undefined) throw this.damage;
  }

  async end(reason: string): Promise<void> {
    try {
      if (!this.isReleased) await this.#deps.onEnd(reason);
    } finally {
      await this.release();
    }
  }

  async release(): Promise<void> {
    this.isReleased = true;
    await releaseAll(this.#logs);
    for (const { sums } of this.vbds) await sums.close();
  }

  #segments(vbd: number): readonly UndoSegment[] {
    if (this.isReleased) throw new Error(`recovery point ${this.name} is no longer available for reading`);
    return this.#logs[vbd]!.map(({ log }) => log);
  }
}

/** Returns the replica's disks with their checksums opened, for a new `Pin`. */
export function withSums<Vbd extends VbdRecord>(
  sums: HostSums,
  vbds: readonly Vbd[],
): Promise<(Vbd & { sums: SumFile })[]> {
  return Promise.all(vbds.map(async (vbd) => ({ ...vbd, sums: await sums.read(vbd.domain, vbd.name) })));
}

async function releaseAll(logs: readonly (readonly SharedLog[])[]): Promise<void> {
  await Promise.all(logs.flat().map(({ release }) => release()));
}
