/**
 * Knows which blocks the copies of one running domain lack on other hosts, as long as this process runs and the domain's
 * vbds stay open. The guest's writes are collected once, and added to what each copy lacks.
 */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { Point } from "../../../protocol/messages.ts";
import { isSamePoint } from "../../../protocol/points/kept.ts";
import type { Attachment } from "../attachment/attachment.ts";
import type { DomainCut, PointAccess } from "../attachment/domain-cut.ts";

/** `state` names the state of the copy, as its host has told it. `blocks`: what the copy lacks, per vbd. */
export type LackingCopy = { state: string; blocks: readonly BlockBitmap[] };

/** What it takes to send a point. The disks of a domain that is off need no real cut for that. */
export type PointSource = Omit<PointAccess, "cut"> & {
  cut(...taken: Parameters<PointAccess["cut"]>): Promise<Pick<DomainCut, "read" | "drop" | "end">>;
};

type SincePoint = { point: Point; blocks: readonly BlockBitmap[] };

export class LackingCopies {
  readonly attachment: Attachment;
  readonly points: PointSource;
  readonly #copies: Map<string, LackingCopy>;
  /**
   * Per host: the writes since its last whole point, and since the one that was cut for it afterwards. A copy lacks these
   * when it has gone back to that point.
   */
  readonly #since: Map<string, { whole?: SincePoint; cut?: SincePoint }>;

  /** `before`: what was known while the same disks were open earlier. Nothing may have written to them since. */
  constructor(attachment: Attachment, points: PointSource, before?: LackingCopies) {
    this.attachment = attachment;
    this.points = points;
    this.#copies = before === undefined ? new Map() : before.#copies;
    this.#since = before === undefined ? new Map() : before.#since;
    if (before !== undefined) this.#add(before.points.uncollected());
  }

  /** Returns what the host's copy lacks; undefined if that is not known of a copy in this state. */
  of(host: string, state: string): LackingCopy | undefined {
    const copy = this.#copies.get(host);
    return copy?.state === state ? copy : undefined;
  }

  /** Notes what the host's copy lacks, besides the writes since the last `collect`. */
  note(host: string, copy: LackingCopy): void {
    this.#copies.set(host, copy);
  }

  /** Call this at the instant of a cut for the host, after `collect`. */
  noteCut(host: string, point: Point, blockCounts: readonly number[]): void {
    const cut = { point, blocks: blockCounts.map((count) => new BlockBitmap(count)) };
    this.#since.set(host, { ...this.#since.get(host), cut });
  }

  /** Call this when the host has the point of its last cut. */
  noteWhole(host: string): void {
    const whole = this.#since.get(host)?.cut;
    this.#since.set(host, whole === undefined ? {} : { whole });
  }

  /**
   * Returns the blocks that were written since a point of this host; undefined if that is not known. Writes that the guest made
   * directly to its disks are missing until they are harvested, or a window has begun.
   */
  since(host: string, point: Point | undefined): BlockBitmap[] | undefined {
    const { whole, cut } = this.#since.get(host) ?? {};
    const found = [whole, cut].find((each) => isSamePoint(each?.point, point));
    const uncollected = this.points.uncollected();
    if (found === undefined || uncollected === undefined) return undefined;
    return found.blocks.map((bitmap, vbd) => {
      const blocks = bitmap.clone();
      blocks.union(uncollected[vbd]!);
      return blocks;
    });
  }

  /**
   * Adds the guest's new writes to what each copy lacks. Returns false if they are not known: then nothing is known of any
   * copy. The guest's I/O must go through our exports.
   */
  collect(): boolean {
    return this.#add(this.points.writtenSince());
  }

  #add(written: readonly BlockBitmap[] | undefined): boolean {
    if (written === undefined) {
      this.#copies.clear();
      this.#since.clear();
      return false;
    }
    const since = [...this.#since.values()].flatMap((each) => Object.values(each));
    for (const { blocks } of [...this.#copies.values(), ...since])
      for (const [vbd, bitmap] of blocks.entries()) bitmap.union(written[vbd]!);
    return true;
  }
}
