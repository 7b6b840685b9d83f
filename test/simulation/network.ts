/**
 * Simulates a session between two daemons: a main stream in both directions, and a memory stream in one. Messages
 * keep their order within a stream and direction, but not between them. When a session breaks, messages in flight may
 * still arrive for a while; later ones are lost, and each side notices at its own time.
 */
import type { Process } from "./process.ts";

export type StreamName = "main" | "memory";

export type NetworkFaults = {
  /** How many of a thousand messages break the session on which they are sent. */
  breakingPerMille: () => number;
  latencyMsMax: number;
  /** Extra delay of messages on the memory stream, which has its own connection. */
  memoryDelayMsMax: number;
  /** Longest time until a side notices that the session is lost. */
  noticeMsMax: number;
  /** How much longer a message takes at the moment, because the link is stalled; else 0. */
  stallMs: () => number;
};

/** One side of a session. Once it was told that the session is lost, it neither receives nor sends. */
export class SessionEnd<Out, In> {
  readonly #process: Process;
  readonly #faults: NetworkFaults;
  #peer: SessionEnd<In, Out> | undefined;
  #isOpen = true;
  /** True once messages that this side sends are lost. */
  #isBroken = false;
  /** True once messages that would arrive at this side are lost. */
  #isCut = false;
  /**
   * When the last message of each stream arrives. No later message may arrive earlier, so that messages keep their
   * order although each takes a random time.
   */
  readonly #lastArrivalMs = new Map<StreamName, number>();
  onMessage: (message: In, stream: StreamName) => void = () => {};
  onLost: () => void = () => {};

  private constructor(process: Process, faults: NetworkFaults) {
    this.#process = process;
    this.#faults = faults;
  }

  static pair<A, B>(
    near: Process,
    far: Process,
    faults: NetworkFaults,
  ): [SessionEnd<A, B>, SessionEnd<B, A>] {
    const one = new SessionEnd<A, B>(near, faults);
    const other = new SessionEnd<B, A>(far, faults);
    one.#peer = other;
    other.#peer = one;
    return [one, other];
  }

  get isOpen(): boolean {
    return this.#isOpen && this.#process.alive;
  }

  /** Whether the daemons on both sides are alive. */
  get isBetweenLiving(): boolean {
    return this.#process.alive && this.#peer!.#process.alive;
  }

  send(message: Out, stream: StreamName = "main"): void {
    if (!this.isOpen || this.#isBroken) return;
    const { clock, prng } = this.#process;
    if (prng.perMille(this.#faults.breakingPerMille())) {
      this.break();
      return;
    }
    const { latencyMsMax, memoryDelayMsMax, stallMs } = this.#faults;
    const isSlow = stream === "memory" && memoryDelayMsMax > 0;
    const delayMs = isSlow ? prng.between(0, memoryDelayMsMax) : 0;
    const wanted = clock.now + prng.between(1, latencyMsMax) + delayMs + stallMs();
    const at = Math.max(this.#lastArrivalMs.get(stream) ?? 0, wanted);
    this.#lastArrivalMs.set(stream, at);
    const peer = this.#peer!;
    peer.#process.after(at - clock.now, () => {
      if (!peer.#isCut && peer.isOpen) peer.onMessage(message, stream);
    });
  }

  /** Breaks the connection. Soon no more messages arrive on either side, and both sides will be told. */
  break(): void {
    this.#breakHere();
    this.#peer!.#breakHere();
  }

  /** Ends the session on this side at once. The other side is told later. */
  end(): void {
    if (!this.#isOpen) return;
    this.#isOpen = false;
    this.#peer!.#breakHere();
    this.onLost();
  }

  #breakHere(): void {
    this.#isBroken = true;
    const { prng } = this.#process;
    const cutMs = prng.pick([0, 0, prng.between(0, this.#faults.latencyMsMax)]);
    this.#process.after(cutMs, () => {
      this.#isCut = true;
    });
    this.#process.after(cutMs + prng.between(0, this.#faults.noticeMsMax), () => this.end());
  }
}
