/**
 * Compresses the frames of one migration where that saves time: on a link that is slower than a core can compress, for
 * data that shrinks, while this host has cores to spare.
 */

import { FRAME_BODY_SIZE_MAX } from "../../../../protocol/limits.ts";
import type { Ability } from "../../../../protocol/messages.ts";
import type { Codec, Frame } from "../../../../protocol/wire.ts";
import type { Clock } from "../../../system/clock.ts";
import { coreSlowness } from "../../../system/core-speed.ts";
import type { SpareCores } from "../../../system/spare-cores.ts";
import type { Connection, Pace } from "../../../transport/network.ts";
import { lengthOf } from "../outbox.ts";
import type { RateLimiter } from "../rate-limiter.ts";
import { isSlow } from "../slow-link.ts";
import { compressionFor, fadedSlowness, millisecondsOf, slownessAfter } from "./level.ts";
import { LinkProbe } from "./link-probe.ts";
import { HAS_ZSTD, isCompressible, pack } from "./zstd.ts";
import { hasMemoryForLong, type PackingStream } from "./zstd-stream.ts";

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

export type PackerDeps = {
  clock: Clock;
  cores: SpareCores;
  limiter: RateLimiter;
  /** How many times slower this host's processor is than the one on which the levels were measured. */
  coreSlowness?: number;
  codec: Codec;
};

export type PackOptions = { stream?: PackingStream | undefined; readMs?: number; hasChanges?: boolean };

export class Packer {
  readonly #deps: PackerDeps;
  readonly #coreSlowness: number;
  /**
   * True if a frame may be sent uncompressed just to measure the link. Set this to false while a guest waits for later
   * frames.
   */
  mayTry = true;
  #isUnderstood = false;
  #areStreamsUnderstood = false;
  #mayBeLong = false;
  #slowness = 1;
  /** One probe for each connection: the disk and the memory use separate connections. */
  readonly #probes = new WeakMap<object, LinkProbe>();
  /** Selects the frames to compress. Each frame adds `Compression.share`, and is compressed if the sum reaches 1. */
  #due = 0;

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
   * Returns what to send on `connection` instead of `frame`, which may be the frame itself. With a `stream`, the frames
   * have to be sent in the order of the calls, because each may refer to those before it. `readMs`: how long it took to
   * read the frame's contents.
   */
  async pack(
    frame: Frame,
    connection: Pick<Connection, "pace">,
    { stream, readMs = 0, hasChanges = false }: PackOptions = {},
  ): Promise<Frame> {
    const sizeBytes = lengthOf(frame);
    const bytesMin = hasChanges ? CHANGES_BYTES_MIN : FRAME_BYTES_MIN;
    if (!this.#isUnderstood || sizeBytes < bytesMin || sizeBytes > FRAME_BODY_SIZE_MAX) return frame;
    const link = connection.pace();
    if (sizeBytes < FRAME_BYTES_MIN && !isSlow(link, this.#deps.limiter, this.#coreSlowness)) return frame;
    const probe = this.#probeOf(connection);
    const { packed, tookMs } = probe.next(this.#worthATry(link), { sizeBytes, readMs })
      ? { packed: frame, tookMs: 0 }
      : await this.#compressed(frame, link, stream);
    probe.ready(tookMs === 0 ? 0 : tookMs + readMs);
    return packed;
  }

  /**
   * Returns `link` if probing its speed is allowed and useful; undefined if not, as when the rate limit is below that
   * speed.
   */
  #worthATry(link: Pace | undefined): Pace | undefined {
    const isLimited = link !== undefined && this.#deps.limiter.bytesPerSecond <= link.bytesPerSecond;
    return this.mayTry && !isLimited ? link : undefined;
  }

  /** Compresses the frame if that saves time. `tookMs`: how long compression took; 0 if it was not tried. */
  async #compressed(
    frame: Frame,
    link: Pace | undefined,
    stream: PackingStream | undefined,
  ): Promise<{ packed: Frame; tookMs: number }> {
    const sizeBytes = lengthOf(frame);
    const { codec, cores, limiter } = this.#deps;
    const asItIs = { packed: frame, tookMs: 0 };
    const inStream = this.#areStreamsUnderstood ? stream : undefined;
    const isLong = inStream !== undefined && this.#mayBeLong && isSlow(link, limiter, this.#coreSlowness);
    const pace = Math.min(link?.bytesPerSecond ?? Number.POSITIVE_INFINITY, limiter.bytesPerSecond);
    const compression = compressionFor({
      linkBytesPerSecond: pace * this.#coreSlowness,
      spareCores: cores.count,
      // With a long window, ignore short load peaks: a change of level starts a new, empty window.
      slowness: isLong ? 1 : this.#slowness,
    });
    if (compression === undefined) {
      // Try again after some time: the cores may be free again by then.
      this.#slowness = fadedSlowness(this.#slowness);
      return asItIs;
    }
    if (!this.#isDue(compression.share)) return asItIs;
    const { level } = compression;
    const longest = frame.reduce((best, part) => (part.length > best.length ? part : best));
    // With a long window, compress even data that does not shrink: if it is sent again, zstd finds it in the window.
    if (!isLong && !isCompressible(longest)) return asItIs;
    const bytes = Buffer.concat(frame);
    // A wrong reference in the compressed stream may damage only a few bytes, and a sparse sum would not notice that.
    codec.sumWholly(bytes);
    if (inStream !== undefined) {
      const done = await inStream.pack(bytes, { level, isLong });
      this.#took(sizeBytes, done);
      return { packed: codec.encode(done.packed)[0]!, tookMs: done.tookMs };
    }
    const { data, tookMs } = await pack(bytes, level);
    this.#took(sizeBytes, { level, tookMs });
    const packed = data === undefined ? frame : codec.encode({ type: "packed", sizeBytes, data })[0]!;
    return { packed, tookMs };
  }

  #isDue(share: number): boolean {
    this.#due += share;
    if (this.#due < 1) return false;
    this.#due -= 1;
    return true;
  }

  #probeOf(connection: object): LinkProbe {
    const probe = this.#probes.get(connection) ?? new LinkProbe(this.#deps.clock);
    this.#probes.set(connection, probe);
    return probe;
  }

  #took(sizeBytes: number, { level, tookMs }: { level: number; tookMs: number }): void {
    const neededMs = millisecondsOf(sizeBytes, level) * this.#coreSlowness;
    this.#deps.cores.used(neededMs);
    // Do not measure small frames: most of their time is the wait for a thread.
    if (sizeBytes < FRAME_BYTES_MIN) return;
    this.#slowness = slownessAfter(this.#slowness, { tookMs, neededMs });
  }
}
