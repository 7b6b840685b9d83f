/** Limits broadcast and multicast frames, and drops those that arrive by two ways. */

import { VNET_BYTES } from "./records.ts";

/** The most broadcast and multicast frames that a link passes each second, in each direction. */
export const FLOODS_PER_SECOND = 1_000;
/** The longest time between the two copies of a frame. */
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
 * If two hosts reach the LAN through different tied hosts, each gets the other's broadcasts twice: on their own link,
 * and through the LAN. This class pairs those copies. A frame that its sender repeats is not taken for a copy.
 */
export class SecondCopies {
  /** For each frame: the way by which its unpaired copies came, and when. */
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
