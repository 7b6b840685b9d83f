/** Lets writes to the same bytes land in the order of their calls, although they wait for threads. Others overlap. */

type Range = { offset: number; end: number; isDirect: boolean };
type Write = Range & { done: Promise<void> };

/**
 * The page cache holds a file in pieces of up to this size. If such a piece became dirty during a direct write into it, the
 * kernel could not drop its old bytes. So direct writes and others take turns within a piece.
 */
const FOLIO_BYTES_MAX = 2 << 20;

export class WriteOrder {
  readonly #writes = new Set<Write>();

  get isIdle(): boolean {
    return this.#writes.size === 0;
  }

  /** Resolves when the present writes to the range have ended, even if they failed. Undefined if there are none. */
  after(offset: number, length: number, isDirect = false): Promise<unknown> | undefined {
    const range = { offset, end: offset + length, isDirect };
    let earlier: Promise<void>[] | undefined;
    for (const write of this.#writes) if (collide(write, range)) (earlier ??= []).push(write.done);
    return earlier && Promise.allSettled(earlier);
  }

  /** Resolves when all present writes have ended. */
  all(): Promise<unknown> {
    return Promise.allSettled([...this.#writes].map(({ done }) => done));
  }

  /** Calls `issue` after the present writes to the range; at once if there are none. */
  run(offset: number, length: number, issue: () => Promise<void>, isDirect = false): Promise<void> {
    const landed = this.after(offset, length, isDirect)?.then(issue) ?? issue();
    const write: Write = {
      offset,
      end: offset + length,
      isDirect,
      done: landed.finally(() => this.#writes.delete(write)),
    };
    this.#writes.add(write);
    return write.done;
  }
}

function collide(one: Range, other: Range): boolean {
  const unit = one.isDirect === other.isDirect ? 1 : FOLIO_BYTES_MAX;
  const [start, end] = [Math.floor(one.offset / unit) * unit, Math.ceil(one.end / unit) * unit];
  return start < other.end && other.offset < end;
}
