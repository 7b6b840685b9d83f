/**
 * Pins one state of a replica, so that it can be read while newer recovery points arrive. A block's contents are in the
 * first undo log (segment) that has the block, or else in the replica's file. After reading the file, check the logs
 * again: a point may have saved and overwritten the block meanwhile.
 */

import { existsSync } from "node:fs";
import { isSameState, nameOfState } from "../../../protocol/points/kept.ts";
import { unsavedWarning } from "../../../protocol/unsaved-disks.ts";
import type { UndoSegment } from "../../../storage/logs/undo-log.ts";
import type { HeldState, KeptPointsRecord, OlderState } from "../../../storage/metadata/point-records.ts";
import type { DomainRecord } from "../../../storage/metadata/records.ts";
import type { HostPaths } from "../../config/host-paths.ts";
import type { OpenUndoLogs, SharedLog } from "../domains/copies/undo-files.ts";

export type PinnedVbd = {
  name: string;
  /** The replica's file or device. It may become larger than `sizeBytes`. */
  path: string;
  sizeBytes: number;
  /** The undo logs from the pinned state to the present one, the oldest first. Call this again after every `await`. */
  segments(): readonly UndoSegment[];
};

export type PinnedPoint = {
  /** Such as `7.412`, or `7.end` for the end of a generation. */
  readonly name: string;
  readonly atMs: number;
  readonly isFrozen: boolean;
  readonly domain: DomainRecord;
  readonly vbds: readonly PinnedVbd[];
  /**
   * Rises whenever a log is rolled back into the replica. A read of the replica's file during that has to be repeated.
   */
  readonly rollBacks: number;
  /** A warning for the user: another program has, or may have, changed the point's disks, or it lacks one. */
  readonly warning?: string | undefined;
  /** Call this when all is read. Throws POINT_CHANGED if another program has written to the replica meanwhile. */
  refuseChanged(): Promise<void>;
  release(): Promise<void>;
};

export type PinRequest = {
  /** The state's name; by default the newest one. */
  point?: string | undefined;
  /** Called and awaited when the replica is needed for something else. The pin is released afterwards. */
  onEnd(reason: string): Promise<void>;
};

type PinDeps = {
  paths: Pick<HostPaths, "undoLog">;
  logs: OpenUndoLogs;
  onEnd: PinRequest["onEnd"];
  refuseChanged?(): Promise<void>;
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
    this.vbds = vbds.map(({ name, path, sizeBytes }, index) => {
      return { name, path, sizeBytes, segments: () => this.#segments(index) };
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
          if (!existsSync(file)) continue;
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

  async refuseChanged(): Promise<void> {
    await this.#deps.refuseChanged?.();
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
  }

  #segments(vbd: number): readonly UndoSegment[] {
    if (this.isReleased) throw new Error(`point ${this.name} is not kept for this reader any more`);
    return this.#logs[vbd]!.map(({ log }) => log);
  }
}

async function releaseAll(logs: readonly (readonly SharedLog[])[]): Promise<void> {
  await Promise.all(logs.flat().map(({ release }) => release()));
}
