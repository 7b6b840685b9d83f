/**
 * Records the special frames ("beats") that a guest regularly sends on its network. They show when the guest was last
 * heard on one host and first on another, as clients on the network would see a migration.
 */

type Beat = { atMs: number; number: number; mac: string };

/** The EtherType of the frames that the guest sends regularly (qemu/guest/workload.c). */
const BEAT_ETHERTYPE = 0x88b5;
/** The EtherType of QEMU's announcements (RARP), from which switches learn the guest's new port. */
const ANNOUNCE_ETHERTYPE = 0x8035;
const LENGTH_BYTES = 4;
const MAC_BYTES = 6;
const ETHERNET_HEAD_BYTES = 14;

export class Beats {
  readonly #beats: Beat[] = [];
  readonly #announcements: number[] = [];

  /**
   * Takes frames, each with its length before it, as QEMU's stream netdev sends them. Returns the bytes of an
   * incomplete last frame.
   */
  take(frames: Buffer): Buffer {
    const atMs = performance.now();
    while (frames.length >= LENGTH_BYTES) {
      const end = LENGTH_BYTES + frames.readUInt32BE(0);
      if (frames.length < end) break;
      this.#takeOne(frames.subarray(LENGTH_BYTES, end), atMs);
      frames = frames.subarray(end);
    }
    return frames;
  }

  /**
   * Returns the longest silence between two beats in `[sinceMs, untilMs]` with its beginning, the number of beats in that
   * time, and how many were lost. With several guests on the network, `from` is the MAC address of the one to look at.
   */
  blackout(
    sinceMs: number,
    untilMs: number,
    from?: string,
  ): { longestMs: number; begunAtMs: number; beats: number; lost: number } {
    const beats = this.#beats.filter(
      ({ atMs, mac }) => atMs >= sinceMs && atMs <= untilMs && (from === undefined || mac === from),
    );
    let [longestMs, begunAtMs] = [0, sinceMs];
    let lost = 0;
    for (const [index, { atMs, number }] of beats.entries()) {
      const before = beats[index - 1];
      if (before === undefined) continue;
      if (atMs - before.atMs > longestMs) [longestMs, begunAtMs] = [atMs - before.atMs, before.atMs];
      lost += Math.max(0, number - before.number - 1);
    }
    return { longestMs, begunAtMs, beats: beats.length, lost };
  }

  /** Returns the times of the first and the last beat; undefined if there was none. */
  span(): { firstMs: number; lastMs: number } | undefined {
    const [first, last] = [this.#beats[0], this.#beats.at(-1)];
    return first && last && { firstMs: first.atMs, lastMs: last.atMs };
  }

  announcements(sinceMs: number): number {
    return this.#announcements.filter((atMs) => atMs >= sinceMs).length;
  }

  #takeOne(frame: Buffer, atMs: number): void {
    if (frame.length < ETHERNET_HEAD_BYTES + 4) return;
    const type = frame.readUInt16BE(ETHERNET_HEAD_BYTES - 2);
    if (type === ANNOUNCE_ETHERTYPE) this.#announcements.push(atMs);
    if (type !== BEAT_ETHERTYPE) return;
    const mac = frame.toString("hex", MAC_BYTES, 2 * MAC_BYTES).replace(/..(?=.)/g, "$&:");
    this.#beats.push({ atMs, mac, number: frame.readUInt32BE(ETHERNET_HEAD_BYTES) });
  }
}
