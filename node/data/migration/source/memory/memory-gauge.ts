/**
 * Measures how fast the destination takes the memory stream, to predict how long the rest will take.
 *
 * The next N bytes of the stream are expected to take as long as the last N did. So the prediction follows whatever
 * limits the stream: the link, compression, or the destination's hypervisor. It is never shorter than the link needs for
 * the bytes on the wire: those are known before the destination has answered, and a new bandwidth limit applies to them.
 */

/** Offsets in the stream: how much of it the hypervisor has produced, was sent, and was taken by the destination. */
export type StreamOffsets = {
  readonly producedBytes: number;
  readonly sentBytes: number;
  readonly takenBytes: number;
};

export type GaugeDeps = { nowMs(): number; bytesPerSecondMax(): number };

/** Totals since the stream began. `ms` counts only the time in which the link had something to carry. */
type Sample = { ms: number; streamBytes: number; wireBytes: number };

const SAMPLE_EVERY_MS = 10;
const SAMPLES_MAX = 4096;
/** The link's rate is measured over at least this time: acknowledgements come in bursts. */
const RATE_MS = 500;
/** The minimum number of bytes needed to estimate the stream's compression ratio. */
const RATIO_BYTES_MIN = 1 << 20;

export class MemoryGauge {
  readonly #offsets: StreamOffsets;
  readonly #deps: GaugeDeps;
  /** The history of the totals. The last sample is the current state. */
  readonly #samples: Sample[] = [{ ms: 0, streamBytes: 0, wireBytes: 0 }];
  /** Frames that the destination has not taken yet; `ms` is when each was sent. */
  #frames: Sample[] = [];
  #busySinceMs: number | undefined;
  #rateFrom: Sample = this.#samples[0]!;
  #wireBytesPerMs: number | undefined;
  #roundTripMs: number | undefined;

  constructor(offsets: StreamOffsets, deps: GaugeDeps) {
    this.#offsets = offsets;
    this.#deps = deps;
  }

  /** The shortest time in which the destination has answered; 0 until it has. */
  get roundTripMs(): number {
    return this.#roundTripMs ?? 0;
  }

  /** False until the destination has taken something. */
  get isMeasured(): boolean {
    return this.#now.streamBytes > 0;
  }

  /** The best rate at which the link has really carried the stream; 0 until that is measured. */
  get provenBytesPerSecond(): number {
    return 1000 * (this.#wireBytesPerMs ?? 0);
  }

  answered(roundTripMs: number): void {
    this.#roundTripMs = Math.min(this.#roundTripMs ?? roundTripMs, roundTripMs);
  }

  /** Call this for each frame of the stream, with its length on the wire and the offset at which it ends. */
  sent(frameBytes: number, streamBytes = this.#offsets.sentBytes): void {
    const ms = this.#deps.nowMs();
    this.#busySinceMs ??= ms;
    const wireBytes = this.#lastSent.wireBytes + frameBytes;
    this.#frames.push({ ms, streamBytes, wireBytes });
  }

  /** Call this when the destination has taken more of the stream. */
  taken(): void {
    const nowMs = this.#deps.nowMs();
    const { takenBytes, producedBytes } = this.#offsets;
    const count = this.#frames.findLastIndex(({ streamBytes }) => streamBytes <= takenBytes) + 1;
    const frame = this.#frames.splice(0, count).at(-1);
    if (frame === undefined) return;
    this.answered(nowMs - frame.ms);
    const ms = this.#now.ms + nowMs - (this.#busySinceMs ?? frame.ms);
    this.#busySinceMs = producedBytes > takenBytes ? nowMs : undefined;
    this.#add({ ms, streamBytes: takenBytes, wireBytes: frame.wireBytes });
  }

  /** Call this when the connection is lost: the time until the next one says nothing about the link's rate. */
  interrupted(): void {
    this.#frames = [];
    this.#busySinceMs = undefined;
  }

  /** Returns how long the destination will need to take so many bytes of the stream. */
  msFor(streamBytes: number): number {
    if (streamBytes <= 0) return 0;
    const unansweredMs = this.#busySinceMs === undefined ? 0 : this.#deps.nowMs() - this.#busySinceMs;
    const wireMs = (streamBytes * this.#wireShare(streamBytes)) / this.#linkBytesPerMs;
    return Math.max(this.#lookBack("streamBytes", streamBytes, "ms") ?? 0, wireMs, unansweredMs);
  }

  /** Returns how many bytes of the stream the destination will take in this time; infinite if nothing is known. */
  bytesIn(ms: number): number {
    if (ms <= 0) return 0;
    const streamBytes = this.#lookBack("ms", ms, "streamBytes") ?? Number.POSITIVE_INFINITY;
    return Math.min(streamBytes, (ms * this.#linkBytesPerMs) / this.#wireShare(streamBytes));
  }

  get #now(): Sample {
    return this.#samples.at(-1)!;
  }

  get #lastSent(): Sample {
    return this.#frames.at(-1) ?? this.#now;
  }

  get #linkBytesPerMs(): number {
    return Math.min(this.#wireBytesPerMs ?? Number.POSITIVE_INFINITY, this.#deps.bytesPerSecondMax() / 1000);
  }

  #add(sample: Sample): void {
    const samples = this.#samples;
    const before = samples.at(-2);
    if (before !== undefined && this.#now.ms - before.ms < SAMPLE_EVERY_MS) samples.pop();
    samples.push(sample);
    if (samples.length > SAMPLES_MAX) samples.splice(0, SAMPLES_MAX / 4);
    const spanMs = sample.ms - this.#rateFrom.ms;
    if (spanMs < RATE_MS && this.#wireBytesPerMs === undefined) return;
    // Keep the best rate. A lower one may only mean that the stream compresses so well that the link waits for it.
    const rate = (sample.wireBytes - this.#rateFrom.wireBytes) / Math.max(RATE_MS, spanMs);
    this.#wireBytesPerMs = Math.max(this.#wireBytesPerMs ?? 0, rate);
    if (spanMs >= RATE_MS) this.#rateFrom = sample;
  }

  /** Returns the growth of field `wanted` over the last `amount` of field `known`. Undefined without measurements. */
  #lookBack(known: keyof Sample, amount: number, wanted: keyof Sample): number | undefined {
    const [samples, now] = [this.#samples, this.#now];
    const target = now[known] - amount;
    const index = samples.findLastIndex((sample) => sample[known] <= target);
    if (index < 0) {
      const first = samples[0]!;
      const all = now[known] - first[known];
      return all <= 0 ? undefined : ((now[wanted] - first[wanted]) * amount) / all;
    }
    const [from, to = now] = [samples[index]!, samples[index + 1]];
    const share = to[known] === from[known] ? 0 : (target - from[known]) / (to[known] - from[known]);
    return now[wanted] - (from[wanted] + share * (to[wanted] - from[wanted]));
  }

  /** Returns the ratio of wire bytes to stream bytes, over the last `streamBytes` sent. */
  #wireShare(streamBytes: number): number {
    const last = this.#lastSent;
    const target = last.streamBytes - Math.max(RATIO_BYTES_MIN, streamBytes);
    const isEarlier = (sample: Sample): boolean => sample.streamBytes <= target;
    const from = this.#frames.findLast(isEarlier) ?? this.#samples.findLast(isEarlier) ?? this.#samples[0]!;
    const sentBytes = last.streamBytes - from.streamBytes;
    return sentBytes <= 0 ? 1 : Math.max(1, last.wireBytes - from.wireBytes) / sentBytes;
  }
}
