/**
 * Adds four things to yamux, which carries many streams over one connection.
 *
 * A size limit: yamux collects a whole data frame before it checks the receive window, so a peer that announces 4 GiB
 * would make this host hold 4 GiB. Here such a header ends the connection.
 *
 * Fewer window updates: yamux answers every data frame with a window update, even if little of the window was used.
 * Half of the traffic between idle hosts would be such updates.
 *
 * A larger window for bulk data from a distant host. The window is how much the peer may send without an
 * acknowledgement, so it limits what a link carries in one round trip.
 *
 * Streams that send before the peer has agreed to their protocol (`early-streams.ts`).
 */

import type { MessageStream, StreamMuxer, StreamMuxerFactory } from "@libp2p/interface";
import { type YamuxMuxerInit, yamux } from "@libp2p/yamux";
import type { Uint8ArrayList } from "uint8arraylist";
import { assert } from "../../protocol/errors.ts";
import { withEarlyStreams } from "./early-streams.ts";

const HEADER_SIZE = 12;
const TYPE_DATA = 0;

export type YamuxBounds = {
  frameSizeMax: number;
  /** The receive window of a stream that brings bulk data from a distant host. */
  farWindowSize: number;
  isFar(connection: MessageStream): boolean;
};

export function boundedYamux(init: YamuxMuxerInit, { frameSizeMax, farWindowSize, isFar }: YamuxBounds) {
  return (): StreamMuxerFactory => {
    const factory = yamux(init)() as StreamMuxerFactory;
    const createStreamMuxer = factory.createStreamMuxer.bind(factory);
    factory.createStreamMuxer = (connection: MessageStream) => {
      const lengths = new FrameLengths();
      // Register this listener before yamux registers its own. So it sees the header of an oversized frame first, and
      // can end the connection before yamux starts to collect the frame.
      connection.addEventListener("message", ({ data }) => {
        if (lengths.longestIn(data) <= frameSizeMax) return;
        connection.abort(
          new Error(`the other host sent a network frame above the limit of ${frameSizeMax} bytes`),
        );
      });
      const muxer = createStreamMuxer(connection);
      return withEarlyStreams(thrifty(muxer, () => (isFar(connection) ? farWindowSize : 0)));
    };
    return factory;
  };
}

/** Fields of `@libp2p/yamux` 8 that its interface does not have. */
type YamuxInside = { _newStream?(...args: readonly unknown[]): StreamInside };
type StreamInside = {
  state: number;
  recvWindow: number;
  recvWindowCapacity: number;
  sendWindowUpdate(): void;
};
const ESTABLISHED = 3;

/**
 * Makes yamux send fewer window updates, which tell the peer how much more it may send. An update is sent only when
 * a quarter of the window is used. That is early enough for the peer never to wait.
 *
 * Once a stream has received a whole window of data, its window grows to at least `windowSizeMin()`.
 */
function thrifty(muxer: StreamMuxer, windowSizeMin: () => number): StreamMuxer {
  const inside = muxer as unknown as YamuxInside;
  const newStream = inside._newStream?.bind(muxer);
  assert(newStream !== undefined, "yamux makes its streams otherwise than it did");
  inside._newStream = (...args) => {
    const stream = newStream(...args);
    const sendWindowUpdate = stream.sendWindowUpdate.bind(stream);
    let receivedBytes = 0;
    stream.sendWindowUpdate = () => {
      // Never skip a stream's first update, because it also carries the flags that establish the stream.
      if (stream.state === ESTABLISHED) {
        const usedBytes = stream.recvWindow - stream.recvWindowCapacity;
        if (usedBytes < stream.recvWindow / 4) return;
        receivedBytes += usedBytes;
        // Growing the window is safe: the peer never learns its size, and only adds up the window updates.
        if (receivedBytes >= stream.recvWindow)
          stream.recvWindow = Math.max(stream.recvWindow, windowSizeMin());
      }
      sendWindowUpdate();
    };
    return stream;
  };
  return muxer;
}

/** Finds the headers of yamux frames in the bytes that arrive on a connection, without storing the frames' bodies. */
class FrameLengths {
  readonly #header = new Uint8Array(HEADER_SIZE);
  readonly #view = new DataView(this.#header.buffer);
  #headerSize = 0;
  #bodyLeft = 0;

  /** Returns the largest body size that any frame header in `data` announces. */
  longestIn(data: Uint8Array | Uint8ArrayList): number {
    let longest = 0;
    for (const bytes of data instanceof Uint8Array ? [data] : data) {
      for (let offset = 0; offset < bytes.byteLength; ) {
        if (this.#bodyLeft > 0) {
          const skipped = Math.min(this.#bodyLeft, bytes.byteLength - offset);
          this.#bodyLeft -= skipped;
          offset += skipped;
          continue;
        }
        this.#header[this.#headerSize++] = bytes[offset++]!;
        if (this.#headerSize < HEADER_SIZE) continue;
        this.#headerSize = 0;
        // Only a data frame has a body. In other frames, this field of the header holds a window size or an
        // id.
        this.#bodyLeft = this.#header[1] === TYPE_DATA ? this.#view.getUint32(8) : 0;
        longest = Math.max(longest, this.#bodyLeft);
      }
    }
    return longest;
  }
}
