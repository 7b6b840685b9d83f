/**
 * Tracks which blocks of one VM each of its replicas lacks. This is kept in memory, for as long as the tracking of the
 * VM's writes.
 */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { Lack, Point } from "../../../protocol/messages.ts";
import { isSamePoint } from "../../../protocol/points/kept.ts";
import type { Attachment } from "../attachment/attachment.ts";
import type { Lacking } from "../snapshot/copy-snapshot.ts";
import { type Disks, runningDisks } from "../snapshot/disks.ts";
import type { WriteTracker, WriteTracking } from "../snapshot/write-tracking.ts";

/** The blocks of each disk that still have to be compared, why, and how many bytes that were at first. */
export type Unsure = { blocks: readonly BlockBitmap[]; reason: string; totalBytes: number };

/** `state` names the state of the replica, as its host has reported it. */
export type LackingCopy = Lacking & { state: string; unsure?: Unsure | undefined };

/** The blocks that the VM has written in its present generation. */
export type GenerationWrites = Pick<Attachment, "written" | "untrusted">;

type SincePoint = { point: Point; writes: WriteTracker };

/** A VM's disks, opened for recovery points. */
export class LackingCopies {
  readonly disks: Disks;
  readonly generation: GenerationWrites;
  readonly lacks: ReplicaLacks;

  constructor(disks: Disks, generation: GenerationWrites) {
    this.disks = disks;
    this.generation = generation;
    this.lacks = ReplicaLacks.trackedBy(disks.writes);
  }

  static ofRunning(attachment: Attachment): LackingCopies {
    return new LackingCopies(runningDisks(attachment), attachment);
  }
}

/** The writes since a backup travel like those that a replica lacks, with the backup's name in place of a host's id. */
const BACKUP_PREFIX = "backup:";
const NO_POINT: Point = { generation: 1, number: 1, atMs: 0 };

export function backupAsHost(name: string): string {
  return BACKUP_PREFIX + name;
}

export function isOfBackup(host: string): boolean {
  return host.startsWith(BACKUP_PREFIX);
}

const known = new WeakMap<WriteTracking, ReplicaLacks>();

export class ReplicaLacks {
  readonly #writes: WriteTracking;
  readonly #copies = new Map<string, LackingCopy>();
  /**
   * Per host: the writes since its last complete recovery point, and since the snapshot that is being sent, in this order.
   * A replica that is exactly at one of these points lacks just those blocks.
   */
  readonly #since = new Map<string, SincePoint[]>();

  private constructor(writes: WriteTracking) {
    this.#writes = writes;
  }

  static trackedBy(writes: WriteTracking): ReplicaLacks {
    const lacks = known.get(writes) ?? new ReplicaLacks(writes);
    known.set(writes, lacks);
    return lacks;
  }

  /** Returns what the host's replica lacks; undefined if that is not known of a replica in this state. */
  of(host: string, state: string): LackingCopy | undefined {
    const copy = this.#copies.get(host);
    return copy?.state === state && copy.writes.peek() !== undefined ? copy : undefined;
  }

  note(host: string, copy: LackingCopy): void {
    const before = this.#copies.get(host)?.writes;
    if (before !== copy.writes) before?.stop();
    this.#copies.set(host, copy);
  }

  /** Takes over a set that an earlier daemon has stored. */
  resume({ host, point, blocks }: Lack): void {
    this.#since.set(host, [...(this.#since.get(host) ?? []), { point, writes: this.#writes.track(blocks) }]);
  }

  /** Call this at the moment of a snapshot for the host. `held`: the point that its replica is at, if that is known. */
  noteSnapshot(host: string, point: Point, held: Point | undefined): void {
    this.#keepOnly(host, held);
    this.#since.get(host)!.push({ point, writes: this.#writes.track() });
  }

  /** Call this when the host has confirmed the point. */
  noteWhole(host: string, point: Point): void {
    this.#keepOnly(host, point);
  }

  /**
   * Returns the blocks that were written since the host's point; undefined if that is not known. See
   * `WriteTracker.peek`.
   */
  since(host: string, point: Point | undefined): BlockBitmap[] | undefined {
    const written = this.#since
      .get(host)
      ?.find((each) => isSamePoint(each.point, point))
      ?.writes.peek();
    return written && [...written];
  }

  /** Returns `since` for all hosts and points for which it is known, and then the writes since each backup, newest first. */
  all(): Lack[] {
    const ofReplicas = [...this.#since].flatMap(([host, points]) =>
      points.map((each) => ({ host, ...each })),
    );
    const ofBackups = [...this.#writes.marks].map(([name, writes]) => ({
      host: backupAsHost(name),
      point: NO_POINT,
      writes,
    }));
    return [...ofReplicas, ...ofBackups.toReversed()].flatMap(({ host, point, writes }) => {
      const blocks = writes.peek();
      return blocks ? [{ host, point, blocks }] : [];
    });
  }

  #keepOnly(host: string, point: Point | undefined): void {
    const all = this.#since.get(host) ?? [];
    const kept = all.filter((each) => isSamePoint(each.point, point));
    for (const each of all) if (!kept.includes(each)) each.writes.stop();
    this.#since.set(host, kept);
  }
}
