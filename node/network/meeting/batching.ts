/**
 * Decides how much one direction of a relayed connection reads at a time, and how long it waits in between. Waking up
 * costs a relay more than copying does, so a fast flow is passed on in large batches. A slow flow keeps small ones,
 * because an urgent message waits behind them.
 */

const BATCH_BYTES_MIN = 64 << 10;
/** A batch holds about as much as arrives in this time. */
const BATCH_MS = 20;
/** Slower flows are passed on at once, and so is the first message after a silence. */
const BULK_BYTES_PER_MS = 4_000;
const RATE_WINDOW_MS = 100;
/** Gathering adds at most this share of the path's round trip. The kernel's buffers hold that much anyway. */
const ROUND_TRIP_SHARE = 0.25;

export class Batching {
  readonly #bytesMax: number;
  readonly #gatherMsMax: number;
  #sinceMs = Number.NEGATIVE_INFINITY;
  #bytes = 0;
  #bytesPerMs = 0;
  #batchBytes: number;

  constructor({ bytesMax, roundTripMs }: { bytesMax: number; roundTripMs: number }) {
    this.#bytesMax = bytesMax;
    this.#gatherMsMax = Math.min(BATCH_MS, roundTripMs * ROUND_TRIP_SHARE);
    this.#batchBytes = Math.min(bytesMax, BATCH_BYTES_MIN);
  }

  /** How much the next read may take. */
  get batchBytes(): number {
    return this.#batchBytes;
  }

  /** Call this after each read. Returns for how many milliseconds further data should gather in the kernel. */
  after(bytes: number, nowMs: number): number {
    const isMoreWaiting = bytes === this.#batchBytes;
    this.#bytes += bytes;
    if (nowMs - this.#sinceMs >= RATE_WINDOW_MS) {
      this.#bytesPerMs = this.#bytes / (nowMs - this.#sinceMs);
      [this.#sinceMs, this.#bytes] = [nowMs, 0];
      const fitting = 2 ** Math.ceil(Math.log2(this.#bytesPerMs * BATCH_MS));
      this.#batchBytes = Math.min(this.#bytesMax, Math.max(BATCH_BYTES_MIN, fitting));
    }
    if (isMoreWaiting || this.#bytesPerMs < BULK_BYTES_PER_MS) return 0;
    return Math.floor(Math.min(this.#gatherMsMax, this.#batchBytes / this.#bytesPerMs));
  }
}
