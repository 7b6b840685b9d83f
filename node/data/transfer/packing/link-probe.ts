/**
 * Finds out whether a link is faster than the kernel has measured.
 *
 * The kernel measures how fast data arrives. If the link waits for compressed frames, the kernel measures the
 * compression and not the link, so a fast link would seem slow for ever. The source therefore sends one frame
 * uncompressed (a probe), which keeps the link busy for a moment, and reads the kernel's measurement again. It repeats
 * this while the measured speed grows.
 */

import type { Clock } from "../../../system/clock.ts";
import type { Pace } from "../../../transport/network.ts";

/** The link counts as waiting if the reading and compression of frames take more than this share of the time. */
const SHARE_MAX = 0.65;
/** The weight of the latest frame in the average. The sizes of compressed frames, and so the times, differ much. */
const WEIGHT = 1 / 4;
/** No probe is sent if it would keep the link busy for longer than this. */
const FRAME_MS_MAX = 250;
/** A probe has succeeded if the measured speed has grown by this factor. */
const GROWTH_MIN = 1.2;
/** A probe has failed if the measured speed has not grown after this time. The kernel needs one round trip. */
const RESULT_MS = 250;
/** The pause after a failed probe. It grows each time, because probes cost much time on a slow link. */
const PAUSE_MS = { min: 1_000, factor: 4, max: 60_000 } as const;

export class LinkProbe {
  readonly #clock: Clock;
  #readyAtMs = Number.NEGATIVE_INFINITY;
  #busyMs = Number.POSITIVE_INFINITY;
  /** The share of the time for which the link waits, on average. */
  #share = 0;
  /** When the last probe was sent, and the link's speed before it; undefined once the probe's result is known. */
  #tried: { atMs: number; bytesPerSecond: number } | undefined;
  #nextTryAtMs = Number.NEGATIVE_INFINITY;
  #pauseMs: number = PAUSE_MS.min;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /**
   * Call this when the next frame has been read, which took `readMs`. Returns whether to send it as it is, to find out
   * how fast the link is.
   */
  next(pace: Pace | undefined, { sizeBytes, readMs }: { sizeBytes: number; readMs: number }): boolean {
    const nowMs = this.#clock.nowMs();
    this.#busyMs = Math.max(0, nowMs - this.#readyAtMs - readMs);
    if (pace?.isAtLeast !== true) {
      // The link has been busy, so its speed is known.
      this.#tried = undefined;
      return false;
    }
    if (this.#share < SHARE_MAX || !this.#isDue(pace, nowMs)) return false;
    if (sizeBytes > (pace.bytesPerSecond / 1000) * FRAME_MS_MAX) return false;
    this.#tried = { atMs: nowMs, bytesPerSecond: pace.bytesPerSecond };
    return true;
  }

  /**
   * Call this when the frame can be sent. `tookMs`: how long it took to read and to compress it; 0 if it is sent as it
   * is.
   */
  ready(tookMs: number): void {
    this.#readyAtMs = this.#clock.nowMs();
    // Do not update the average during a probe: its uncompressed frame also keeps the link busy for the next frames.
    if (this.#tried !== undefined) return;
    const share = tookMs === 0 ? 0 : tookMs / (tookMs + this.#busyMs);
    this.#share += WEIGHT * (share - this.#share);
  }

  #isDue({ bytesPerSecond }: Pace, nowMs: number): boolean {
    const tried = this.#tried;
    if (tried === undefined) return nowMs >= this.#nextTryAtMs;
    if (bytesPerSecond >= tried.bytesPerSecond * GROWTH_MIN) {
      this.#pauseMs = PAUSE_MS.min;
      return true;
    }
    if (nowMs - tried.atMs < RESULT_MS) return false;
    this.#tried = undefined;
    this.#nextTryAtMs = nowMs + this.#pauseMs;
    this.#pauseMs = Math.min(PAUSE_MS.max, this.#pauseMs * PAUSE_MS.factor);
    return false;
  }
}
