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
import type { RateLimiter } from "../rate-limiter.ts";
import { isSlow } from "../slow-link.ts";
import { FASTEST_LEVEL, type Link, levelFor, millisecondsOf, thinRateOf } from "./level.ts";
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
 * that takes `share` of a period, the link does not count as thin for `pauseMs`.
 */
const OUTRUN = { periodMs: 250, share: 0.65, pauseMs: 3_000 } as const;
/**
 * Such a link first gets a few frames uncompressed, so that the kernel can measure it. Only long ones: a frozen guest does not
 * wait for these. And only those that the link carries within `ms`.
 */
const PROBES = { count: 4, bytesMin: 512 << 10, ms: 250 } as const;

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
  #probesLeft = 0;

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
    const pace = link.pace();
    const measured = { pace: () => pace, linkLimit: () => link.linkLimit?.() };
    if (sizeBytes < FRAME_BYTES_MIN && !isSlow(pace, limiter, slowness)) return frame;
    const beganMs = clock.nowMs();
    const isOutrun = beganMs < this.#outrunUntilMs;
    const chosen = levelFor(measured, limiter, { spareCores: cores.count, slowness });
    if (chosen === undefined) return frame;
    const level = isOutrun ? FASTEST_LEVEL : chosen;
    const thinRate = thinRateOf(measured, limiter, slowness);
    if (isOutrun && thinRate !== undefined && this.#isProbe(sizeBytes, thinRate)) return frame;
    const isThin = !isOutrun && thinRate !== undefined;
    const inStream = isThin && this.#areStreamsUnderstood ? stream : undefined;
    const isLong = this.#mayBeLong && isSlow(pace, limiter, slowness);
    const packed = await (inStream === undefined
      ? this.#alone(frame, level, link)
      : this.#inStream(frame, inStream, { level, isLong }));
    if (packed === undefined) return frame;
    cores.used(millisecondsOf(sizeBytes, level) * slowness);
    if (isThin && pace?.isAtLeast && pace.bytesPerSecond < limiter.bytesPerSecond) this.#waitedSince(beganMs);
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

  #isProbe(sizeBytes: number, bytesPerSecond: number): boolean {
    const isFit = sizeBytes >= PROBES.bytesMin && sizeBytes <= (bytesPerSecond * PROBES.ms) / 1000;
    return isFit && this.#probesLeft-- > 0;
  }

  /** Notes that a link which was not kept busy has waited for a frame's compression. */
  #waitedSince(beganMs: number): void {
    const nowMs = this.#deps.clock.nowMs();
    const period = this.#period;
    period.busyMs += nowMs - beganMs;
    if (nowMs - period.sinceMs < OUTRUN.periodMs) return;
    if (period.busyMs >= (nowMs - period.sinceMs) * OUTRUN.share) {
      this.#outrunUntilMs = nowMs + OUTRUN.pauseMs;
      this.#probesLeft = PROBES.count;
    }
    this.#period = { sinceMs: nowMs, busyMs: 0 };
  }
}

function longestOf(frame: Frame): Uint8Array {
  return frame.reduce((best, part) => (part.length > best.length ? part : best));
}
