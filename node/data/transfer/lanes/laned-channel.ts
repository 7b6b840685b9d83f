/**
 * The common part of both ends of a channel with lanes. Such a channel keeps the promises of `Channel`: its frames
 * arrive in order, or it fails. A lane belongs to one channel, fails it if it is lost, and ends with it.
 */

import { toError } from "../../../../protocol/errors.ts";
import { NetworkError } from "../../../transport/errors.ts";
import type { Channel, Connection, FrameSource, HostId } from "../../../transport/network.ts";
import type { Lane } from "./lane.ts";

/** Length of the sender's random marker. It starts each "skip" frame, which says that frames were sent on lanes. */
export const MARK_BYTES = 16;
export const POSITION_BYTES = 6;
/** Lanes stay open this long after the channel ends, so that the peer first reads the reason on the main stream. */
const LINGER_MS = 1_000;

export abstract class LanedChannel implements Channel {
  readonly peer: HostId;
  /** The channel's own stream on the libp2p connection. */
  protected readonly stream: Channel;
  /** The lanes whose threads have not exited. */
  protected readonly lanes = new Set<Lane>();
  /** Set by `abort`. */
  protected failure: Error | undefined;
  readonly #failed: (reason: string) => void;
  #isOpen = true;
  #waiting: (() => void)[] = [];

  /** `failed` is called if a lane ends the channel. */
  constructor(stream: Channel, connection: Connection, failed: (reason: string) => void) {
    this.peer = stream.peer;
    this.stream = stream;
    this.#failed = failed;
    connection.onClose(() => {
      this.dismissLanes();
      this.#stopLanes();
    });
  }

  get protocol(): string {
    return this.stream.protocol;
  }

  /** False once the channel takes no more lanes. */
  get isOpen(): boolean {
    return this.#isOpen;
  }

  abstract send(frame: Uint8Array | readonly Uint8Array[], signal?: AbortSignal): Promise<void>;
  abstract frames(signal?: AbortSignal): AsyncGenerator<Uint8Array>;
  abstract close(signal?: AbortSignal): Promise<void>;

  readonly sink = async (source: FrameSource): Promise<void> => {
    try {
      for await (const frame of source) await this.send(frame);
      await this.close();
    } catch (error) {
      this.abort(toError(error));
      throw error;
    }
  };

  abort(error: Error): void {
    this.failure ??= error;
    this.stream.abort(error);
    this.dismissLanes();
  }

  /** Call this when the channel ends. Lanes that close afterwards do not count as failed. */
  dismissLanes(): void {
    if (this.#isOpen && this.lanes.size > 0) setTimeout(() => this.#stopLanes(), LINGER_MS).unref();
    this.#isOpen = false;
    this.notify();
  }

  /** Adds a lane to the channel. If the lane fails, `matters` says whether frames may have been lost. */
  protected adopt(lane: Lane, matters: () => boolean): void {
    this.lanes.add(lane);
    if (!this.#isOpen) lane.stop();
    void lane.exited.then((reason) => {
      this.lanes.delete(lane);
      this.notify();
      if (reason === undefined || !this.#isOpen || !matters()) return;
      this.#failed(reason);
      this.abort(this.lost(`one of its connections failed: ${reason}`));
    });
  }

  protected lost(reason: string): NetworkError {
    return new NetworkError({ code: "NETWORK_LOST", peer: this.peer, reason });
  }

  /** Resolves at the next `notify`. */
  protected change(): Promise<void> {
    return new Promise((resolve) => this.#waiting.push(resolve));
  }

  protected notify(): void {
    for (const resolve of this.#waiting.splice(0)) resolve();
  }

  #stopLanes(): void {
    for (const lane of this.lanes) lane.stop();
  }
}
