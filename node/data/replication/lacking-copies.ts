/**
 * Tracks which blocks of one running domain each copy on another host lacks. This is kept in memory, while the domain's
 * vbds stay open. The guest's writes are collected once, and added to the set of every copy.
 */

import { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { Point } from "../../../protocol/messages.ts";
import { isSamePoint } from "../../../protocol/points/kept.ts";
import type { Attachment } from "../attachment/attachment.ts";
import type { DomainCut, PointAccess } from "../attachment/domain-cut.ts";

/** `state` names the state of the copy, as its host has told it. `blocks`: what the copy lacks, per vbd. */
export type LackingCopy = { state: string; blocks: readonly BlockBitmap[] };

/** The access to the disks that sending a point needs. For a domain that is off, `cut` just reads the disks. */
export type PointSource = Omit<PointAccess, "cut"> & {
  cut(...taken: Parameters<PointAccess["cut"]>): Promise<Pick<DomainCut, "read" | "drop" | "end">>;
};

type SincePoint = { point: Point; blocks: readonly BlockBitmap[] };

export class LackingCopies {
  readonly attachment: Attachment;
  readonly points: PointSource;
  readonly #copies: Map<string, LackingCopy>;
  /**
   * Per host: the blocks written since its last whole point (`whole`), and since the cut of the point being sent (`cut`).
   * A copy that is exactly at one of these points lacks just those blocks.
   */
  readonly #since: Map<string, { whole?: SincePoint; cut?: SincePoint }>;

  /** `before`: the instance from when these disks were last open, to continue from. They must be unchanged since. */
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

  /** Call this when the host has confirmed the point that `noteCut` recorded last. */
  noteWhole(host: string): void {
    const whole = this.#since.get(host)?.cut;
    this.#since.set(host, whole === undefined ? {} : { whole });
  }

  /**
   * Returns the blocks that were written since the host's point; undefined if that is not known. Writes that bypassed our
   * exports are included only after a harvest, or once the guest's I/O goes through our exports again.
   */
  since(host: string, point: Point | undefined): BlockBitmap[] | undefined {
    const { whole, cut } = this.#since.get(host) ?? {};
    const found = [whole, cut].find((each) => isSamePoint(each?.point, point));
    const uncollected = this.points.uncollected();
    if (found === undefined || uncollected === undefined) return undefined;
    return found.blocks.map((bitmap, vbd) => {
      const blocks = bitmap.clone();
      addTo(blocks, uncollected[vbd]!);
      return blocks;
    });
  }

  /**
   * Adds the guest's new writes to what each copy lacks. If these writes are not known, forgets all copies and returns
   * false. The guest's I/O must go through our exports.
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
      for (const [vbd, bitmap] of blocks.entries()) addTo(bitmap, written[vbd]!);
    return true;
  }
}

/** Adds `written` to `blocks`. If a qcow2 image's vbd has grown, `written` is longer, so `blocks` is extended first. */
function addTo(blocks: BlockBitmap, written: BlockBitmap): void {
  if (written.blockCount > blocks.blockCount) blocks.grow(written.blockCount, { isSet: false });
  blocks.union(written);
}
