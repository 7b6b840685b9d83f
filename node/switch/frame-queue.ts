/**
 * The frames that wait for a link's connection. TCP loses nothing, so this queue must drop frames as a router would:
 * only a loss tells a guest's TCP to send more slowly. It follows CoDel (RFC 8289).
 */

/** CoDel's target: the acceptable standing delay. One frame of 64 KiB needs 10 ms at 50 Mbit/s. */
const TARGET_MS = 20;
/** CoDel's interval: dropping begins when the delay has exceeded `TARGET_MS` for this long. */
const INTERVAL_MS = 100;
/** A frame that has waited this long is always dropped: its sender has sent it again by now. */
const WAIT_MAX_MS = 1_000;
const BYTES_MAX = 4 << 20;
const FRAMES_MAX = 4_096;

export class FrameQueue {
  /** How many frames were dropped. */
  dropped = 0;
  readonly #waiting: { record: Buffer; atMs: number }[] = [];
  #bytes = 0;
  /** When the next frame is dropped; undefined while frames wait less than `TARGET_MS`. */
  #dropAtMs: number | undefined;
  /** Frames dropped since the delay exceeded `TARGET_MS`. Each drop brings the next one sooner. */
  #dropsInRow = 0;

  push(record: Buffer, nowMs: number): void {
    this.#waiting.push({ record, atMs: nowMs });
    this.#bytes += record.length;
    while (this.#bytes > BYTES_MAX || this.#waiting.length > FRAMES_MAX) {
      this.#bytes -= this.#waiting.shift()!.record.length;
      this.dropped += 1;
    }
  }

  /** Returns the next frame to send; undefined if there is none. */
  take(nowMs: number): Buffer | undefined {
    for (let next = this.#waiting.shift(); next !== undefined; next = this.#waiting.shift()) {
      this.#bytes -= next.record.length;
      if (!this.#isToDrop(nowMs - next.atMs, nowMs)) return next.record;
      this.dropped += 1;
    }
    return undefined;
  }

  #isToDrop(waitedMs: number, nowMs: number): boolean {
    if (waitedMs > WAIT_MAX_MS) return true;
    // Do not drop the last frame in the queue, because it delays no other one.
    if (waitedMs < TARGET_MS || this.#waiting.length === 0) {
      this.#dropAtMs = undefined;
      this.#dropsInRow = 0;
      return false;
    }
    this.#dropAtMs ??= nowMs + INTERVAL_MS;
    if (nowMs < this.#dropAtMs) return false;
    this.#dropsInRow += 1;
    this.#dropAtMs = nowMs + INTERVAL_MS / Math.sqrt(this.#dropsInRow);
    return true;
  }
}
