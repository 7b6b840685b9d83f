/** The frames of one channel in a pipeline, with the windows that keep either end from sending more than the other reads. */

/** What an end may send before it gets credit. Both ends assume this, so it is part of the protocol. */
export const WINDOW_BYTES = 8 << 20;
/** The reader gives credit when it has taken this much. */
const CREDIT_BYTES = WINDOW_BYTES / 2;
/** A distant sender gets this much more with its first credit: enough for 1 Gbit/s at a round trip of 100 ms. */
const FAR_BYTES = 12 << 20;
/** A frame counts as this much longer, so that empty ones are limited too. */
const FRAME_COST_BYTES = 256;

export type FlowDeps = {
  /** Resolves when the kernel has the frame. The frame is dropped if `isWanted` returns false at its turn. */
  write(parts: readonly Uint8Array[], sizeBytes: number, isWanted: () => boolean): Promise<void>;
  giveCredit(bytes: number): void;
  isFar(): boolean;
  onEnd(): void;
};

export class Flow {
  /** Called when `next` has a frame. */
  onFrame: () => void = () => {};
  readonly #deps: FlowDeps;
  readonly #frames: Uint8Array[] = [];
  #end: Error | undefined;
  /** How much more each end may send. A frame may begin while that is positive. */
  readonly #credit = { own: WINDOW_BYTES, peer: WINDOW_BYTES };
  #takenBytes = 0;
  #hasGivenCredit = false;
  /** The send that is under way. */
  #sending: { proceed(): void; reject(error: Error): void } | undefined;

  constructor(deps: FlowDeps) {
    this.#deps = deps;
  }

  /** One call may be under way. */
  send(parts: readonly Uint8Array[], sizeBytes: number): Promise<void> {
    if (this.#end !== undefined) return Promise.reject(this.#end);
    return new Promise((resolve, reject) => {
      const proceed = (): void => {
        if (this.#credit.own <= 0) return;
        this.#credit.own -= costOf(sizeBytes);
        this.#sending = { proceed: () => {}, reject };
        this.#deps.write(parts, sizeBytes, () => this.#end === undefined).then(resolve, reject);
      };
      this.#sending = { proceed, reject };
      proceed();
    });
  }

  /** Returns the next frame; undefined if none has arrived. */
  next(): Uint8Array | undefined {
    const frame = this.#frames.shift();
    if (frame === undefined || this.#end !== undefined) return frame;
    this.#takenBytes += costOf(frame.length);
    if (this.#takenBytes < CREDIT_BYTES) return frame;
    const bytes = this.#takenBytes + (!this.#hasGivenCredit && this.#deps.isFar() ? FAR_BYTES : 0);
    this.#hasGivenCredit = true;
    this.#takenBytes = 0;
    this.#credit.peer += bytes;
    this.#deps.giveCredit(bytes);
    return frame;
  }

  /** Call this when the channel's stream has ended. `next` still returns the frames that have arrived. */
  end(error: Error): void {
    this.#end ??= error;
    this.#sending?.reject(this.#end);
    this.#deps.onEnd();
  }

  clear(): void {
    this.#frames.length = 0;
  }

  /** Throws if the peer had no credit for the frame. */
  arrived(frame: Uint8Array): void {
    if (this.#credit.peer <= 0) throw new Error("the other host has sent more than its window allows");
    this.#credit.peer -= costOf(frame.length);
    this.#frames.push(frame);
    this.onFrame();
  }

  credited(bytes: number): void {
    this.#credit.own += bytes;
    this.#sending?.proceed();
  }
}

export function costOf(frameBytes: number): number {
  return frameBytes + FRAME_COST_BYTES;
}
