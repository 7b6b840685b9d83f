/**
 * Tracks which blocks of one VM each of its replicas lacks. This is kept in memory, while the VM's disks stay open, and
 * after the guest has ended as long as its files are unchanged.
 */

import type { BlockBitmap } from "../../../protocol/block-bitmap.ts";
import type { Lack, Point } from "../../../protocol/messages.ts";
import { isSamePoint } from "../../../protocol/points/kept.ts";
import type { Attachment } from "../attachment/attachment.ts";
import { type Disks, runningDisks } from "../snapshot/disks.ts";
import type { Lacking } from "../snapshot/take.ts";
import type { WriteTracker } from "../snapshot/write-tracking.ts";

/** `state` names the state of the replica, as its host has reported it. */
export type LackingCopy = Lacking & { state: string };

/** The blocks that the VM has written in its present generation. */
export type GenerationWrites = Pick<Attachment, "written" | "untrusted">;

type SincePoint = { point: Point; writes: WriteTracker };

export class LackingCopies {
  readonly disks: Disks;
  readonly generation: GenerationWrites;
  readonly #copies: Map<string, LackingCopy>;
  /**
   * Per host: the writes since its last complete recovery point (`whole`), and since the snapshot that is being sent
   * (`sent`). A replica that is exactly at one of these points lacks just those blocks.
   */
  readonly #since: Map<string, { whole?: SincePoint; sent?: SincePoint }>;

  /** `before`: the instance from the VM's last run, whose state is kept. `disks` must use the same write tracking. */
  constructor(disks: Disks, generation: GenerationWrites, before?: LackingCopies) {
    this.disks = disks;
    this.generation = generation;
    this.#copies = before === undefined ? new Map() : before.#copies;
    this.#since = before === undefined ? new Map() : before.#since;
  }

  static ofRunning(attachment: Attachment): LackingCopies {
    return new LackingCopies(runningDisks(attachment), attachment);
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

  /** Call this at the moment of a snapshot for the host. */
  noteSnapshot(host: string, point: Point): void {
    const known = this.#since.get(host);
    known?.sent?.writes.stop();
    this.#since.set(host, { ...known, sent: { point, writes: this.disks.writes.track() } });
  }

  /** Call this when the host has confirmed the point that `noteSnapshot` recorded last. */
  noteWhole(host: string): void {
    const { whole, sent } = this.#since.get(host) ?? {};
    whole?.writes.stop();
    this.#since.set(host, sent === undefined ? {} : { whole: sent });
  }

  /**
   * Returns the blocks that were written since the host's point; undefined if that is not known. See
   * `WriteTracker.peek`.
   */
  since(host: string, point: Point | undefined): BlockBitmap[] | undefined {
    const { whole, sent } = this.#since.get(host) ?? {};
    const written = [whole, sent].find((each) => isSamePoint(each?.point, point))?.writes.peek();
    return written && [...written];
  }

  /** Returns `since` for all hosts and points for which it is known. */
  lacks(): Lack[] {
    return [...this.#since].flatMap(([host, { whole, sent }]) =>
      [whole, sent].flatMap((since) => {
        const blocks = since?.writes.peek();
        return since && blocks ? [{ host, point: since.point, blocks }] : [];
      }),
    );
  }
}
