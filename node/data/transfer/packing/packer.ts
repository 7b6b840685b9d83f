/**
 * Compresses the frames of one transfer while the link is the limit. On a thin link they form one stream, which is
 * shorter. On any other, each is compressed by itself, so that several threads can work at once.
 */

import { FRAME_BODY_SIZE_MAX } from "../../../../protocol/limits.ts";
import type { Ability } from "../../../../protocol/messages.ts";
import type { Codec, Frame } from "../../../../protocol/wire.ts";
import { inOnePiece, recycle } from "../../../../storage/blocks/bulk-buffers.ts";
import type { Clock } from "../../../system/clock.ts";
import { coreSlowness } from "../../../system/core-speed.ts";
import type { SpareCores } from "../../../system/spare-cores.ts";
import { sizeOf } from "../../../transport/framing.ts";
import type { Pace } from "../../../transport/network.ts";
import type { RateLimiter } from "../rate-limiter.ts";
import { isSlow } from "../slow-link.ts";
import { framesAhead, type Link, levelFor, millisecondsOf, thinRateOf } from "./level.ts";
import { HAS_ZSTD, isCompressible, pack } from "./zstd.ts";
import { hasMemoryForLong, type PackingSettings, type PackingStream } from "./zstd-stream.ts";

/** Every host has these. A source of 0.6.0 still uses each of them only if the destination announces it. */
const STANDARD_ABILITIES: readonly Ability[] = [
  "known-blocks",
  "page-tags",
  "sparse-sums",
  "sparse-regions",
  "long-chunks",
  "off-domains",
  "guest-state",
  "schedules",
  "choices",
  "qcow2",
  "layers",
];

/**
 * Returns the optional features of the protocol that this host supports as a destination. The source may use only those
 * that the destination has announced. `freeBytes`: the memory that this host can use for a migration.
 */
export function presentAbilities(freeBytes: number): readonly Ability[] {
  return [
    ...STANDARD_ABILITIES,
    "memory-keys",
    ...(HAS_ZSTD ? (["zstd", "zstd-stream"] as const) : []),
    ...(HAS_ZSTD && hasMemoryForLong(freeBytes) ? (["zstd-long"] as const) : []),
    ...(hasMemoryForLong(freeBytes) ? (["page-changes"] as const) : []),
  ];
}

/**
 * Frames that are smaller than this are not compressed, because that would take longer than to send them as they are.
 */
const FRAME_BYTES_MIN = 8 << 10;
/** The minimum size for compressing page deltas. They are small and similar, and a freeze may wait for thousands. */
const CHANGES_BYTES_MIN = 256;

/**
 * While a link waits for compression, the kernel measures the compression, and the link would seem thin for ever. So if
 * that takes `share` of a period, the link is assumed to be `factor` times as fast for `validMs`.
 */
const OUTRUN = { periodMs: 250, share: 0.65, factor: 4, validMs: 3_000 } as const;

export type PackerDeps = {
  clock: Clock;
  cores: SpareCores;
  limiter: RateLimiter;
  /** How many times slower this host's processor is than the one on which the levels were measured. */
  coreSlowness?: number;
  codec: Codec;
};

export type PackOptions = { stream?: PackingStream | undefined; hasChanges?: boolean };

export class Packer {
  readonly #deps: PackerDeps;
  readonly #coreSlowness: number;
  #isUnderstood = false;
  #areStreamsUnderstood = false;
  #mayBeLong = false;
  #hasLastShrunk = false;
  #period = { sinceMs: Number.NEGATIVE_INFINITY, busyMs: 0 };
  #outrunUntilMs = Number.NEGATIVE_INFINITY;

  constructor(deps: PackerDeps) {
    this.#deps = deps;
    this.#coreSlowness = deps.coreSlowness ?? coreSlowness();
  }

  /**
   * Call this with the abilities (optional features) that the destination announces in a session, and with none when
   * the session ends.
   */
  peerHas(abilities: readonly string[], freeBytes = process.availableMemory()): void {
    this.#isUnderstood = HAS_ZSTD && abilities.includes("zstd" satisfies Ability);
    this.#areStreamsUnderstood = abilities.includes("zstd-stream" satisfies Ability);
    this.#mayBeLong = abilities.includes("zstd-long" satisfies Ability) && hasMemoryForLong(freeBytes);
  }

  /** Returns the speed to plan with: the measured one, unless the link has lately waited for compression. */
  paceOf(measured: Pace | undefined): Pace | undefined {
    const { clock, limiter } = this.#deps;
    if (measured === undefined || clock.nowMs() >= this.#outrunUntilMs) return measured;
    const { bytesPerSecond } = measured;
    if (!isSlow({ bytesPerSecond }, limiter, this.#coreSlowness)) return measured;
    return { ...measured, bytesPerSecond: bytesPerSecond * OUTRUN.factor, isAssumed: true };
  }

  /** Returns how many frames a sender should read and compress ahead of the one that it sends. */
  framesAhead(link: Link): number {
    return framesAhead(withPace(link, this.paceOf(link.pace())), this.#deps.limiter);
  }

  /**
   * Returns what to send on `link` instead of `frame`. If that is another frame, recycles the buffers of this one. With a
   * `stream`, the frames have to be sent in the order of the calls, because each may refer to those before it.
   */
  async pack(frame: Frame, link: Link, { stream, hasChanges = false }: PackOptions = {}): Promise<Frame> {
    const { clock, cores, limiter } = this.#deps;
    const slowness = this.#coreSlowness;
    const sizeBytes = sizeOf(frame);
    const bytesMin = hasChanges ? CHANGES_BYTES_MIN : FRAME_BYTES_MIN;
    if (!this.#isUnderstood || sizeBytes < bytesMin || sizeBytes > FRAME_BODY_SIZE_MAX) return frame;
    const measured = link.pace();
    const pace = this.paceOf(measured);
    const judged = withPace(link, pace);
    if (sizeBytes < FRAME_BYTES_MIN && !isSlow(pace, limiter, slowness)) return frame;
    const beganMs = clock.nowMs();
    const level = levelFor(judged, limiter, { spareCores: cores.count, slowness });
    if (level === undefined) return frame;
    const isThin = thinRateOf(judged, limiter, slowness) !== undefined;
    const inStream = isThin && this.#areStreamsUnderstood ? stream : undefined;
    const isLong = this.#mayBeLong && isSlow(pace, limiter, slowness);
    const packed = await (inStream === undefined
      ? this.#alone(frame, level, link)
      : this.#inStream(frame, inStream, { level, isLong }));
    if (packed === undefined) return frame;
    cores.used(millisecondsOf(sizeBytes, level) * slowness);
    if (isThin && measured?.isAtLeast && measured.bytesPerSecond < limiter.bytesPerSecond)
      this.#waitedSince(beganMs);
    frame.forEach(recycle);
    return packed;
  }

  async #alone(frame: Frame, level: number, { hasPipeline = false }: Link): Promise<Frame | undefined> {
    // A sample costs the event loop time, and most frames are like the one before.
    if (!this.#hasLastShrunk && !isCompressible(longestOf(frame))) return undefined;
    const bytes = inOnePiece(frame);
    const data = await pack(bytes, level);
    this.#hasLastShrunk = data !== undefined;
    const message = data && ({ type: "packed", sizeBytes: bytes.length, data } as const);
    return message && this.#deps.codec.encode(message, { isSparse: hasPipeline })[0];
  }

  async #inStream(
    frame: Frame,
    stream: PackingStream,
    settings: PackingSettings,
  ): Promise<Frame | undefined> {
    const { codec } = this.#deps;
    // With a long window, compress even data that does not shrink: if it is sent again, zstd finds it in the window.
    if (!settings.isLong && !isCompressible(longestOf(frame))) return undefined;
    const bytes = Buffer.concat(frame);
    // A wrong reference in the compressed stream may damage only a few bytes, and a sparse sum would not notice that.
    codec.sumWholly(bytes);
    return codec.encode(await stream.pack(bytes, settings))[0];
  }

  /** Notes that a link which was not kept busy has waited for a frame's compression. */
  #waitedSince(beganMs: number): void {
    const nowMs = this.#deps.clock.nowMs();
    const period = this.#period;
    period.busyMs += nowMs - beganMs;
    if (nowMs - period.sinceMs < OUTRUN.periodMs) return;
    if (period.busyMs >= (nowMs - period.sinceMs) * OUTRUN.share)
      this.#outrunUntilMs = nowMs + OUTRUN.validMs;
    this.#period = { sinceMs: nowMs, busyMs: 0 };
  }
}

function withPace(link: Link, pace: Pace | undefined): Link {
  return { pace: () => pace, linkLimit: () => link.linkLimit?.(), isIdle: () => link.isIdle?.() === true };
}

function longestOf(frame: Frame): Uint8Array {
  return frame.reduce((best, part) => (part.length > best.length ? part : best));
}
