/** Rate-limits broadcast and multicast frames, and drops duplicates that arrive over two paths. */

import { VNET_BYTES } from "./records.ts";

/** The most broadcast and multicast frames that a link passes each second, in each direction. */
export const FLOODS_PER_SECOND = 1_000;
/** A duplicate of a frame is expected within this time. */
const COPY_WITHIN_MS = 2_000;
/**
 * Only the first bytes identify a frame. Later ones may differ between its copies: the LAN's network cards pad short
 * frames, and fill in the checksums of UDP.
 */
const KEY_BYTES = 40;

/** A token bucket. It keeps a loop, such as a stray cable between two sites, from filling a link. */
export class FloodLimit {
  #tokens = FLOODS_PER_SECOND;
  #filledAtMs = 0;

  allows(nowMs: number): boolean {
    const earned = ((nowMs - this.#filledAtMs) * FLOODS_PER_SECOND) / 1_000;
    this.#tokens = Math.min(FLOODS_PER_SECOND, this.#tokens + earned);
    this.#filledAtMs = nowMs;
    if (this.#tokens < 1) return false;
    this.#tokens -= 1;
    return true;
  }
}

/**
 * Detects duplicate broadcasts. Two hosts with different uplinks to the LAN get each other's broadcasts twice: over
 * their direct link, and through the LAN. A frame that its sender repeats is not a duplicate.
 */
export class SecondCopies {
  /** Frames whose duplicate has not arrived yet, with their path and arrival times. */
  readonly #unpaired = new Map<string, { isFromLan: boolean; timesMs: number[] }>();

  isSecond(frame: Buffer, isFromLan: boolean, nowMs: number): boolean {
    const key = frame.toString("latin1", VNET_BYTES, VNET_BYTES + KEY_BYTES);
    const known = this.#unpaired.get(key);
    while (known !== undefined && nowMs - (known.timesMs[0] ?? nowMs) > COPY_WITHIN_MS) known.timesMs.shift();
    if (known === undefined || known.timesMs.length === 0)
      this.#unpaired.set(key, { isFromLan, timesMs: [nowMs] });
    else if (known.isFromLan === isFromLan) known.timesMs.push(nowMs);
    else return known.timesMs.shift() !== undefined;
    return false;
  }

  /** Frees the memory of frames whose second copy can no longer come. */
  forgetOld(nowMs: number): void {
    for (const [key, { timesMs }] of this.#unpaired) {
      const newestMs = timesMs.at(-1);
      if (newestMs === undefined || nowMs - newestMs > COPY_WITHIN_MS) this.#unpaired.delete(key);
    }
  }
}
