/**
 * A store whose writes wait while the disk is full, like QEMU's `werror=enospc`. If the writes failed instead, the
 * guest would get "no space" errors and give up its file systems.
 *
 *     write ──▶ the store below ──disk full──▶ waiting ──tried again, in their order──▶ answered
 *
 * While a write waits, reads and flushes continue, and so do writes that need no new space. Only writes to the same
 * bytes queue behind it. This matters after a lost connection: the client then sends its unanswered writes again, and
 * the older copies must not be written last.
 *
 * A write that waits is not in progress in the store below. So a fence (which refuses new writes and waits for those
 * in progress) does not wait for it. The write is tried again once the fence is lifted.
 */

import { isDiskFull, StorageError } from "../errors.ts";
import type { BlockStore, Completion, Writer } from "./block-store.ts";

/**
 * Time between two attempts to write. Only writing shows whether there is space: free-space counts ignore quotas and
 * root's reserve.
 */
const RETRY_MS = 500;

const ANYBODY: Writer = { hasLeft: false, keep: (data) => data };

type Work = {
  offset: number;
  length: number;
  writer: Writer;
  issue(): Completion;
  /** Called when the write has to wait for space. From then on, the data to be written must not change. */
  keep?(): void;
};
type Waiting = Work & PromiseWithResolvers<void> & { isTried: boolean };

export class SpaceWaitingStore implements BlockStore {
  readonly #store: BlockStore;
  readonly #onChange: (isWaiting: boolean) => void;
  #waiting: Waiting[] = [];
  #timer: NodeJS.Timeout | undefined;
  #isRefusing = false;

  /** `onChange` is called when the first write begins to wait, and when the last one has continued. */
  constructor(store: BlockStore, onChange: (isWaiting: boolean) => void = () => {}) {
    this.#store = store;
    this.#onChange = onChange;
  }

  get sizeBytes(): number {
    return this.#store.sizeBytes;
  }

  get isWaiting(): boolean {
    return this.#waiting.length > 0;
  }

  read(offset: number, target: Uint8Array): Completion {
    return this.#store.read(offset, target);
  }

  write(offset: number, data: Uint8Array, writer = ANYBODY): Completion {
    let bytes = data;
    return this.#perform({
      offset,
      length: data.length,
      writer,
      issue: () => this.#store.write(offset, bytes),
      keep: () => {
        bytes = writer.keep(data);
      },
    });
  }

  writeZeroes(offset: number, length: number, options: { mayUnmap: boolean }, writer = ANYBODY): Completion {
    const issue = (): Completion => this.#store.writeZeroes(offset, length, options);
    return this.#perform({ offset, length, writer, issue });
  }

  trim(offset: number, length: number, writer = ANYBODY): Completion {
    return this.#perform({ offset, length, writer, issue: () => this.#store.trim(offset, length) });
  }

  flush(): Completion {
    return this.#store.flush();
  }

  extents(offset: number, length: number): ReturnType<BlockStore["extents"]> {
    return this.#store.extents(offset, length);
  }

  /** Runs other work that needs space on the same disk. `issue` may be called several times. */
  perform(issue: () => Completion): Completion {
    return this.#perform({ offset: 0, length: 0, writer: ANYBODY, issue });
  }

  /**
   * Ends the wait of all waiting writes with `STORAGE_LEFT_WAITING`. From then on, a write that would have to wait
   * fails in the same way. The clients get no answer to these writes.
   */
  refuseWaiting(): void {
    this.#isRefusing = true;
    clearTimeout(this.#timer);
    for (const work of this.#waiting) if (!work.isTried) this.#end(work, () => work.reject(leftWaiting()));
  }

  async close(): Promise<void> {
    this.refuseWaiting();
    await this.#store.close();
  }

  #perform(work: Work): Completion {
    if (this.#waiting.some((earlier) => isBehind(work, earlier))) return this.#wait(work);
    let landed: Completion;
    try {
      landed = work.issue();
    } catch (error) {
      return this.#failed(work, error);
    }
    return landed?.catch((error: unknown) => this.#failed(work, error));
  }

  #failed(work: Work, error: unknown): Promise<void> {
    if (!isDiskFull(error)) throw error;
    return this.#wait(work);
  }

  #wait(work: Work): Promise<void> {
    if (this.#isRefusing) throw leftWaiting();
    work.keep?.();
    const waiting: Waiting = { ...work, ...Promise.withResolvers<void>(), isTried: false };
    this.#waiting.push(waiting);
    if (this.#waiting.length === 1) {
      this.#onChange(true);
      this.#tryLater();
    }
    return waiting.promise;
  }

  #tryLater(): void {
    if (this.#waiting.length === 0 || this.#isRefusing) return;
    this.#timer = setTimeout(() => void this.#tryAgain().then(() => this.#tryLater()), RETRY_MS);
    this.#timer.unref();
  }

  /** Tries the waiting writes in order, and stops at the first that still finds no space. */
  async #tryAgain(): Promise<void> {
    for (let next = this.#waiting[0]; next !== undefined; next = this.#waiting[0]) {
      const work = next;
      if (this.#isRefusing || work.writer.hasLeft) {
        this.#end(work, () => work.reject(leftWaiting()));
        continue;
      }
      work.isTried = true;
      try {
        await work.issue();
        this.#end(work, work.resolve);
      } catch (error) {
        work.isTried = false;
        if (!this.#isRefusing && mayGoOn(error)) return;
        this.#end(work, () => work.reject(mayGoOn(error) ? leftWaiting() : error));
      }
    }
  }

  #end(work: Waiting, settle: () => void): void {
    this.#waiting = this.#waiting.filter((one) => one !== work);
    settle();
    if (this.#waiting.length === 0) this.#onChange(false);
  }
}

/** Whether the work must wait, because an earlier write to the same bytes is waiting and may still be performed. */
function isBehind({ offset, length }: Work, earlier: Waiting): boolean {
  if (earlier.writer.hasLeft && !earlier.isTried) return false;
  return offset < earlier.offset + earlier.length && earlier.offset < offset + length;
}

/** Whether a retry may succeed later: once the host's disk has space, or once the virtual disk accepts writes again. */
function mayGoOn(error: unknown): boolean {
  return isDiskFull(error) || (error instanceof StorageError && error.code === "STORAGE_FENCED");
}

function leftWaiting(): StorageError {
  return new StorageError({ code: "STORAGE_LEFT_WAITING" });
}
