/**
 * Moves a new connection from Node's TLS to a pipeline on the same socket, and lets libp2p use that. So a pipeline needs no
 * further socket, and works through a punched hole or a relay as it does on a direct connection.
 *
 * The first TLS session proves who the hosts are, and gives the key of the second. It also carries the second one's first two
 * messages, beside the proofs of membership, so the move takes no round trip of its own.
 */

import type { Socket } from "node:net";
import type { TLSSocket } from "node:tls";
import type { AbortOptions } from "@libp2p/interface";
import { AbstractMultiaddrConnection } from "@libp2p/utils";
import type { Uint8ArrayList } from "uint8arraylist";
import { untilAborted } from "../../../storage/queues.ts";
import { readExactly } from "../cluster-proof.ts";
import { settingsOf, takePlaceOf } from "../tls-connection.ts";
import { Pipeline } from "./pipeline.ts";
import { PoolTls } from "./pool-tls.ts";

/** The ALPN name by which two hosts agree on a pipeline, with yamux inside it. */
export const PIPELINE_ALPN = "/sojourn/pipeline/1.0.0";
const KEY = { label: "EXPERIMENTAL sojourn pipeline key v1", bytes: 32 } as const;

export type Move = {
  socket: Socket;
  role: "client" | "server";
  /** Exchanges the proofs of membership in the first session. The client's proof comes first. */
  prove(): Promise<void>;
  signal: AbortSignal | undefined;
};

/** Starts a pipeline in place of `first`, which stays the socket's owner: destroying it ends the pipeline. */
export async function startPipeline(
  first: TLSSocket,
  { socket, role, prove, signal }: Move,
): Promise<Pipeline> {
  const key = first.exportKeyingMaterial(KEY.bytes, KEY.label, Buffer.alloc(0));
  if (first.destroyed) throw new Error("the connection was closed during the handshake");
  const tls = new PoolTls(socket, { role, key });
  first.once("close", () => tls.close());
  if (role === "client") {
    first.write(withLength(tls.exchange()));
    await prove();
    const answer = await readMessage(first, signal);
    stopReading(first);
    await untilAborted(tls.useSocket(tls.exchange(answer)), signal);
  } else {
    const hello = await readMessage(first, signal);
    await prove();
    // The client sends nothing more in the first session, and begins the second when it has this answer.
    stopReading(first);
    const answer = withLength(tls.exchange(hello));
    await untilAborted(new Promise((sent) => first.write(answer, sent)), signal);
    await untilAborted(tls.useSocket(), signal);
  }
  return new Pipeline(socket, tls);
}

function withLength(message: Buffer): Buffer {
  const length = Buffer.alloc(2);
  length.writeUInt16BE(message.length);
  return Buffer.concat([length, message]);
}

async function readMessage(tls: TLSSocket, signal: AbortSignal | undefined): Promise<Buffer> {
  const length = (await readExactly(tls, 2, signal)).readUInt16BE();
  if (length === 0) throw new Error("the other host has not begun its pipeline");
  return readExactly(tls, length, signal);
}

/** `pause` would not do: Node reads on until its buffer is full. It never starts a handle that it takes for reading. */
function stopReading(tls: TLSSocket): void {
  const { _handle: handle } = tls as unknown as { _handle: { reading: boolean; readStop(): void } | null };
  if (handle === null || tls.destroyed) throw new Error("the connection was closed during the handshake");
  handle.readStop();
  handle.reading = true;
}

/** The connection on which libp2p's muxer runs. */
export class PipelineConnection extends AbstractMultiaddrConnection {
  readonly #raw: AbstractMultiaddrConnection;
  readonly #pipeline: Pipeline;
  readonly #destroy: () => void;
  readonly #ended: Promise<void>;
  #leaving = false;

  constructor(raw: AbstractMultiaddrConnection, first: TLSSocket, pipeline: Pipeline) {
    super(settingsOf(raw));
    this.#raw = raw;
    this.#pipeline = pipeline;
    this.#destroy = () => {
      pipeline.tls.close();
      first.destroy();
    };
    takePlaceOf(raw, this, this.#destroy);
    this.#ended = pipeline.run({
      muxerData: (bytes) => {
        if (!this.#leaving) this.onData(bytes);
      },
      ended: (fault) => {
        this.onTransportClosed(fault);
        first.destroy();
      },
    });
  }

  override async close(options?: AbortOptions): Promise<void> {
    // The muxer is closed, and must not answer a late frame.
    this.#leaving = true;
    await super.close(options);
  }

  override sendData(data: Uint8ArrayList): { sentBytes: number; canSendMore: boolean } {
    this.#pipeline.sendMuxerData([...data]);
    return { sentBytes: data.byteLength, canSendMore: true };
  }

  /** Reads until the peer has closed its side too. With unread bytes, the system would reset the connection. */
  override async sendClose({ signal }: AbortOptions = {}): Promise<void> {
    void this.#pipeline.finish();
    await untilAborted(this.#ended, signal).finally(this.#destroy);
  }

  override sendReset(error: Error): void {
    this.#destroy();
    this.#raw.abort(error);
  }

  /** Each channel has its own window, so the socket is always read. */
  override sendPause(): void {}

  override sendResume(): void {}
}
