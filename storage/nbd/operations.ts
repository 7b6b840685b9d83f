/**
 * Keeps track of the operations of one NBD connection that the store has not completed, and sends their replies.
 *
 * The export counts them too, because a write in flight can still reach the store after its client has gone.
 */
import type { Completion } from "../blocks/block-store.ts";
import { NBD_CMD_FLAG, SIMPLE_REPLY_SIZE_BYTES } from "./constants.ts";
import type { ExportEntry } from "./export-registry.ts";
import type { ReplyWriter } from "./reply-writer.ts";
import { type Cookie, errnoOfFailure, errorChunk, NO_ANSWER, writeSimpleReply } from "./transmission.ts";

export class Operations {
  readonly entry: ExportEntry;
  readonly replies: ReplyWriter;
  readonly structuredReplies: boolean;
  readonly #onSettled: () => void;
  readonly #cut: () => void;
  #inFlight = 0;
  /** Set when the client will send nothing more. Its writes then need not wait for space on a full disk. */
  hasLeft = false;

  /** `cut` must close the connection at once, without answering the requests in progress. */
  constructor(
    {
      entry,
      replies,
      onSettled,
      cut,
    }: { entry: ExportEntry; replies: ReplyWriter; onSettled: () => void; cut: () => void },
    { structuredReplies }: { structuredReplies: boolean },
  ) {
    this.entry = entry;
    this.replies = replies;
    this.structuredReplies = structuredReplies;
    this.#onSettled = onSettled;
    this.#cut = cut;
  }

  get inFlight(): number {
    return this.#inFlight;
  }

  /**
   * Implements `Writer`. Returns `data` itself, because its buffer does not change before the write has completed.
   */
  keep(data: Uint8Array): Uint8Array {
    return data;
  }

  /** Wakes the connection's request loop. Call this when the reason for which the loop paused is gone. */
  goOn(): void {
    this.#onSettled();
  }

  /**
   * Counts an operation as in progress until `completion` has ended. Then calls `settled` with its error number, or
   * 0; `settled` may begin the next operation.
   */
  track(completion: Promise<unknown>, settled: (errno: number) => void): void {
    this.#inFlight++;
    this.entry.begin();
    completion.then(
      () => this.#settle(settled, 0),
      (error: unknown) => this.#settle(settled, errnoOfFailure(error)),
    );
  }

  /**
   * Answers a request that returns no data, once `completion` has ended. If the request has the flag FUA, flushes
   * before that.
   */
  conclude(cookie: Cookie, flags: number, completion: Completion): void {
    if (completion === undefined) this.answer(cookie, flags, 0);
    else {
      const { high, low } = cookie;
      this.track(completion, (errno) => this.answer({ high, low }, flags, errno));
    }
  }

  answer(cookie: Cookie, flags: number, errno: number): void {
    if (errno === 0 && (flags & NBD_CMD_FLAG.FUA) !== 0) this.flush(cookie);
    else this.simple(cookie, errno);
  }

  flush(cookie: Cookie): void {
    let completion: Completion;
    try {
      completion = this.entry.export.store.flush();
    } catch (error) {
      this.simple(cookie, errnoOfFailure(error));
      return;
    }
    this.conclude(cookie, 0, completion);
  }

  simple(cookie: Cookie, errno: number): void {
    if (errno === NO_ANSWER) {
      this.#cut();
      return;
    }
    const at = this.replies.reserve(SIMPLE_REPLY_SIZE_BYTES);
    writeSimpleReply(this.replies.bytes, at, errno, cookie);
    this.replies.commit(SIMPLE_REPLY_SIZE_BYTES);
  }

  /**
   * Answers a READ or BLOCK_STATUS with an error. A client with structured replies accepts no simple reply to these
   * two commands.
   */
  refuseChunked(cookie: Cookie, errno: number): void {
    if (this.structuredReplies) this.replies.sendCopy(errorChunk(errno, cookie));
    else this.simple(cookie, errno);
  }

  #settle(settled: (errno: number) => void, errno: number): void {
    try {
      settled(errno);
    } finally {
      // Count the operation as ended only after `settled`, which may begin a flush for the same request. Otherwise
      // the count could be zero in between, as if nothing were in progress.
      this.#inFlight--;
      this.entry.end();
      this.#onSettled();
    }
  }
}
