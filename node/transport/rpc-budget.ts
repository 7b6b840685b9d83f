/**
 * Limits how much gossip one peer may send. If a peer sends more, this host stops reading its stream for a while, so
 * that data queues up at the peer and not here. Only a peer that stays above the limit is reported.
 */

import type { Stream } from "@libp2p/interface";
import type { Uint8ArrayList } from "uint8arraylist";

export type RpcLimits = {
  /** Maximum size of one message in bytes. A larger message causes one call of `onOversized`. */
  rpcSizeMax: number;
  /** How much a peer may send at once. `perSecond` says at which rate it may go on. */
  burst: { rpcs: number; bytes: number };
  perSecond: { rpcs: number; bytes: number };
  /** A peer is reported as flooding if it stays above its limit for this long. */
  floodAfterMs: number;
};

export const RPC_LIMITS: RpcLimits = {
  // Large enough for the largest message of an honest peer, which is an answer to a request for missing messages
  // (IWANT). In one piece, it has at most the size of the
  // sender's queue (4 MiB) and of one window.
  rpcSizeMax: 5 << 20,
  // Large enough for the time after a power cut, when about a hundred hosts publish all their VMs at once.
  burst: { rpcs: 2_000, bytes: 8 << 20 },
  perSecond: { rpcs: 100, bytes: 512 << 10 },
  floodAfterMs: 5_000,
};

type Listener = { onOversized(sizeBytes: number): void; onFlood(): void };

/**
 * Counts how much gossip one peer has sent. All streams of a peer share one budget, so opening a new connection does
 * not allow it more.
 */
export class RpcBudget {
  readonly #limits: RpcLimits;
  readonly #now: () => number;
  #rpcs: number;
  #bytes: number;
  #atMs: number;

  constructor(limits: RpcLimits = RPC_LIMITS, now: () => number = () => performance.now()) {
    this.#limits = limits;
    this.#now = now;
    this.#rpcs = limits.burst.rpcs;
    this.#bytes = limits.burst.bytes;
    this.#atMs = now();
  }

  /**
   * Counts data that the peer has sent. Returns how many milliseconds this host has to wait before it reads from the
   * peer again.
   */
  take({ rpcs, bytes }: { rpcs: number; bytes: number }): number {
    const { burst, perSecond } = this.#limits;
    const now = this.#now();
    const seconds = (now - this.#atMs) / 1000;
    this.#atMs = now;
    this.#rpcs = Math.min(burst.rpcs, this.#rpcs + seconds * perSecond.rpcs) - rpcs;
    this.#bytes = Math.min(burst.bytes, this.#bytes + seconds * perSecond.bytes) - bytes;
    return Math.max(0, -this.#rpcs / perSecond.rpcs, -this.#bytes / perSecond.bytes) * 1000;
  }

  /** Reads `stream` no faster than the budget allows. */
  govern(stream: Stream, { onOversized, onFlood }: Listener): void {
    const { rpcSizeMax, floodAfterMs } = this.#limits;
    const lengths = new PrefixedLengths();
    let indebtedSinceMs: number | undefined;
    let waking: NodeJS.Timeout | undefined;
    const rest = (debtMs: number): void => {
      if (waking !== undefined || stream.status !== "open") return;
      indebtedSinceMs ??= this.#now();
      if (debtMs > floodAfterMs || this.#now() - indebtedSinceMs > floodAfterMs) {
        indebtedSinceMs = this.#now();
        onFlood();
      }
      // Do not pause the stream inside this message handler, but from a timer: if the stream is just being resumed,
      // the muxer would undo the pause.
      waking = setTimeout(() => {
        if (stream.status !== "open") return;
        stream.pause();
        waking = setTimeout(() => {
          waking = undefined;
          if (stream.status === "open" && stream.readStatus === "paused") stream.resume();
        }, debtMs);
        waking.unref();
      }, 0);
    };
    stream.addEventListener("message", ({ data }) => {
      const { rpcs, longest } = lengths.follow(data);
      if (longest > rpcSizeMax) return onOversized(longest);
      const debtMs = this.take({ rpcs, bytes: data.byteLength });
      if (debtMs > 0) rest(debtMs);
      else if (waking === undefined) indebtedSinceMs = undefined;
    });
    stream.addEventListener("close", () => clearTimeout(waking), { once: true });
  }
}

/** Finds message boundaries in a stream of varint-prefixed messages, without buffering them. */
class PrefixedLengths {
  #length = 0;
  #scale = 1;
  #bodyLeft = 0;

  /** Returns how many messages began in `data`, and the largest length that they announced. */
  follow(data: Uint8Array | Uint8ArrayList): { rpcs: number; longest: number } {
    let [rpcs, longest] = [0, 0];
    for (const bytes of data instanceof Uint8Array ? [data] : data) {
      for (let offset = 0; offset < bytes.byteLength; ) {
        if (this.#bodyLeft > 0) {
          const skipped = Math.min(this.#bodyLeft, bytes.byteLength - offset);
          this.#bodyLeft -= skipped;
          offset += skipped;
          continue;
        }
        const byte = bytes[offset++]!;
        this.#length += (byte & 0x7f) * this.#scale;
        this.#scale *= 0x80;
        longest = Math.max(longest, this.#length);
        if (byte >= 0x80) continue;
        rpcs += 1;
        this.#bodyLeft = this.#length;
        this.#length = 0;
        this.#scale = 1;
      }
    }
    return { rpcs, longest };
  }
}
