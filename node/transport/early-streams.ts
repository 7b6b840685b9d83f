/**
 * Opens streams on which this host sends at once, without waiting until the peer has agreed to the protocol.
 *
 * libp2p proposes a protocol on each new stream, and the peer repeats the proposal if it knows the protocol
 * (multistream-select). Waiting for that takes a round trip. Here the first data follows the proposal immediately, and
 * the peer's answer is taken out of what arrives. The peer receives the same bytes as without this, only sooner.
 */

import { type Stream, type StreamMuxer, UnsupportedProtocolError } from "@libp2p/interface";
import { Uint8ArrayList } from "uint8arraylist";

/** The first line on each stream, which names multistream-select itself. */
const SELECT_PROTOCOL = "/multistream/1.0.0";

/** `isEarly` asks for a stream that sends at once. libp2p passes this option from `newStream` on to the muxer. */
export type EarlyOptions = { isEarly?: boolean };

/** An internal method of libp2p's streams, which the muxer calls with received data. */
type StreamInside = { onData(data: Uint8Array | Uint8ArrayList): void };

/** Makes the muxer support the option `isEarly`. */
export function withEarlyStreams(muxer: StreamMuxer): StreamMuxer {
  const createStream = muxer.createStream.bind(muxer);
  muxer.createStream = async (options) => {
    const stream = await createStream(options);
    const { isEarly, protocol } = options as EarlyOptions & { protocol?: string };
    if (isEarly === true && protocol !== undefined) propose(stream, protocol);
    return stream;
  };
  return muxer;
}

function propose(stream: Stream, protocol: string): void {
  const proposal = Buffer.concat([SELECT_PROTOCOL, protocol].map(lineOf));
  const inside = stream as unknown as StreamInside;
  const onData = inside.onData.bind(stream);
  const answer = new Uint8ArrayList();
  inside.onData = (data) => {
    answer.append(data);
    const size = Math.min(answer.byteLength, proposal.length);
    if (!proposal.subarray(0, size).equals(answer.subarray(0, size))) {
      stream.abort(new UnsupportedProtocolError(`the peer does not support ${protocol}`));
      return;
    }
    if (size < proposal.length) return;
    inside.onData = onData;
    answer.consume(size);
    onData(answer);
  };
  // Set the stream's protocol, so that libp2p does not negotiate one itself.
  stream.protocol = protocol;
  stream.send(proposal);
}

/** Encodes one line of multistream-select: its length in one byte, then the text. */
function lineOf(text: string): Buffer {
  const line = Buffer.from(`${text}\n`);
  return Buffer.concat([Uint8Array.of(line.length), line]);
}
