/**
 * Remembers which blocks of a replica have changed since the recovery points that backups have read, also when the
 * replica no longer keeps those points. A VM's file has one mark for each backup: the blocks changed between its point
 * and the next mark. Each new point adds its blocks to the last mark.
 *
 * The file names the point up to which it has all changes. The marks become invalid if the replica changes without a
 * call of `beforeWhole`, for example in a migration or under an earlier version of Sojourn.
 */

import { mkdir, readdir, readFile, rm } from "node:fs/promises";
import { join } from "node:path";
import { z } from "zod";
import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import { nameOfPoint, type Point } from "../../../protocol/points/messages.ts";
import { BLOCK_SIZE_BYTES, blockCountOf } from "../../../protocol/units.ts";
import { unionOf } from "../../../storage/logs/point-view.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import { checkedJson, parseCheckedJson } from "../../system/checked-json.ts";
import { replaceFile } from "../../system/replace-file.ts";
import type { DataDeps } from "../deps.ts";
import type { WholeState } from "../replicas/copy-state.ts";

/** At most this many backups of a VM are remembered. */
export const MARKS_MAX = 8;
/** Changes are no longer noted if there was no backup for this long. */
const UNUSED_MS = 45 * 24 * 60 * 60_000;

const Blocks = z.object({ name: z.string(), blockCount: z.int().min(0), encoded: z.base64() });
const MarksFile = z.object({
  /**
   * The states of the replica for which the marks are valid. There are two if a new point was about to become complete.
   */
  upTo: z.array(z.string()),
  usedAtMs: z.number(),
  /** `atMs`: when the point was taken. Version 5344a258 did not store it. */
  marks: z.array(z.object({ point: z.string(), atMs: z.number().optional(), vbds: z.array(Blocks) })).min(1),
});
type MarksFile = z.infer<typeof MarksFile>;

export type BackupMarksDeps = DataDeps<"paths" | "clock" | "log"> & {
  metadata: Pick<Metadata, "domains">;
};

/**
 * The point of an earlier backup. Its name alone may be ambiguous: a host whose data folder was restored uses names a
 * second time.
 */
export type BasePoint = { name: string; atMs?: number | undefined };

/** Whether `point` is `base`. Times are compared in whole milliseconds, as a backup stores them. */
export function isBase(point: BasePoint, base: BasePoint): boolean {
  if (point.name !== base.name) return false;
  return base.atMs === undefined || Math.trunc(point.atMs ?? -1) === Math.trunc(base.atMs);
}

/** A point that a backup reads. */
export type MarkedPoint = {
  name: string;
  atMs: number;
  vbds: readonly { name: string; sizeBytes: number }[];
  /** Returns the replica's newest complete point. */
  newest(): Promise<{ name: string; atMs: number } | undefined>;
  /** Per disk: the blocks that were overwritten since the point, also by a newer one that is arriving. */
  overwritten(): readonly BlockBitmap[];
};

export class BackupMarks {
  readonly #deps: BackupMarksDeps;
  readonly #folder: string;
  readonly #queue = new SerialQueue();
  /** For each VM: the newest point that `beforeWhole` was called for. It is complete, or about to become so. */
  readonly #coming = new Map<string, string>();

  constructor(deps: BackupMarksDeps) {
    this.#deps = deps;
    this.#folder = join(deps.paths.dataDir, "backup-marks");
  }

  /** Deletes the files of VMs that this host no longer has, and those that a killed daemon has half written. */
  start(): Promise<void> {
    return this.#queue.run(async () => {
      // If the folder cannot be read, the next start cleans up.
      for (const name of await readdir(this.#folder).catch(() => []))
        if ((await this.#deps.metadata.domains.get(name)) === undefined)
          await rm(join(this.#folder, name), { force: true });
    });
  }

  /** Returns the points that the last backups have read. */
  async points(domain: string): Promise<BasePoint[]> {
    const file = await this.#queue.run(() => this.#read(domain));
    return file?.marks.map(({ point, atMs }) => ({ name: point, atMs })) ?? [];
  }

  /**
   * Sets a mark at the point. Returns, per disk, the blocks that may differ between this point and the point `since`;
   * undefined if `since` has no mark.
   */
  mark(domain: string, point: MarkedPoint, since: BasePoint | undefined): Promise<BlockBitmap[] | undefined> {
    return this.#queue.run(async () => {
      const newest = await point.newest();
      if (newest === undefined) return undefined;
      const state = stateOf(newest);
      const file = await this.#read(domain);
      const marks = file?.upTo.includes(state) ? file.marks : [];
      const overwritten = point.overwritten();
      const from = marks.findIndex(({ point: name, atMs }) => since && isBase({ name, atMs }, since));
      // If the backup reads an older point, that may even precede `since`. So also count the blocks overwritten after
      // it.
      const own = (vbd: number): BlockBitmap[] => (isBase(point, newest) ? [] : [overwritten[vbd]!]);
      const changed = point.vbds.map((vbd, index) =>
        unionOf(
          [...(from < 0 ? [] : marks.slice(from)).map(({ vbds }) => blocksIn(vbds, vbd)), ...own(index)],
          vbd.sizeBytes,
        ),
      );
      const vbds = point.vbds.map(({ name }, vbd) => encoded(name, overwritten[vbd]!));
      const coming = this.#coming.get(domain);
      await this.#write(domain, {
        upTo: coming === undefined ? [state] : [state, coming],
        usedAtMs: this.#deps.clock.wallMs(),
        marks: [...marks, { point: point.name, atMs: point.atMs, vbds }].slice(-MARKS_MAX),
      });
      return from < 0 ? undefined : changed;
    });
  }

  /** Notes the blocks that a point has changed. Call this before that point becomes complete. Never rejects. */
  beforeWhole(
    domain: string,
    step: { from: WholeState; to: Point; changed: readonly BlockBitmap[] },
  ): Promise<void> {
    const { metadata, clock, log } = this.#deps;
    const { generation, point } = step.from;
    const from = stateOf(
      point ? { ...point, name: nameOfPoint(point) } : { name: `${generation}.end`, atMs: 0 },
    );
    const to = stateOf({ ...step.to, name: nameOfPoint(step.to) });
    const note = async (): Promise<void> => {
      this.#coming.set(domain, to);
      const file = await this.#read(domain);
      if (file === undefined) return;
      const record = await metadata.domains.get(domain);
      if (record === undefined || !file.upTo.includes(from) || clock.wallMs() - file.usedAtMs > UNUSED_MS)
        return rm(join(this.#folder, domain), { force: true });
      const last = file.marks.at(-1)!;
      last.vbds = record.vbds.map((vbd, index) =>
        encoded(vbd.name, unionOf([blocksIn(last.vbds, vbd), step.changed[index]!], vbd.sizeBytes)),
      );
      await this.#write(domain, { ...file, upTo: [from, to] });
    };
    return this.#queue.run(note).catch((error: unknown) => {
      log.warn(
        "the changed blocks of a recovery point could not be saved: the next backup reads whole disks",
        { domain, error },
      );
    });
  }

  /** Reads the VM's marks. Returns undefined if the file is unreadable or damaged. */
  async #read(domain: string): Promise<MarksFile | undefined> {
    try {
      return MarksFile.parse(parseCheckedJson(await readFile(join(this.#folder, domain), "utf8")));
    } catch {
      return undefined;
    }
  }

  async #write(domain: string, file: MarksFile): Promise<void> {
    await mkdir(this.#folder, { recursive: true, mode: 0o700 });
    await replaceFile(join(this.#folder, domain), checkedJson(file));
  }
}

/** Identifies a point by name and time, because a host that was restored from a backup may use a name twice. */
function stateOf({ name, atMs }: { name: string; atMs: number }): string {
  return name.endsWith(".end") ? name : `${name} at ${atMs}`;
}

function encoded(name: string, blocks: BlockBitmap): z.infer<typeof Blocks> {
  return { name, blockCount: blocks.blockCount, encoded: Buffer.from(blocks.encode()).toString("base64") };
}

/**
 * Returns a mark's blocks of the disk. Blocks added by a resize count as changed, and so do all blocks of a new disk.
 */
function blocksIn(
  vbds: readonly z.infer<typeof Blocks>[],
  { name, sizeBytes }: { name: string; sizeBytes: number },
): BlockBitmap {
  const found = vbds.find((vbd) => vbd.name === name);
  const blocks = found
    ? BlockBitmap.decode(Buffer.from(found.encoded, "base64"), found.blockCount)
    : new BlockBitmap(0);
  if (blocks.blockCount * BLOCK_SIZE_BYTES < sizeBytes) blocks.grow(blockCountOf(sizeBytes), { isSet: true });
  return blocks;
}
