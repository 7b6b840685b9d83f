/**
 * libp2p's standard TLS 1.3 (/tls/1.0.0), with `node:tls` directly on the TCP socket.
 *
 * Encryption then runs in C++ and never in JavaScript: for bulk data, about a quarter of the CPU time of Noise. The
 * bytes on the wire are those of any libp2p. With a key ring, both ends first agree on a key (`keyed-admission.ts`)
 * and prove it after the handshake, and the protocol has its own name.
 *
 * If both ends can, they then go on in a pipeline (`pipeline/`), which encrypts on threads. Otherwise, as with a host of
 * 0.6.0, they stay in this session. Node never changes its key, so a migration replaces its connections in time
 * (`migration.connectionBytesMax`).
 */

import type { TLSSocket } from "node:tls";
import {
  type ConnectionEncrypter,
  InvalidCryptoExchangeError,
  type MessageStream,
  type PeerId,
  type PrivateKey,
  type SecureConnectionOptions,
  type SecuredConnection,
  type StreamMuxerFactory,
  UnexpectedPeerError,
  type Upgrader,
} from "@libp2p/interface";
import { peerIdFromPrivateKey } from "@libp2p/peer-id";
import { AbstractMultiaddrConnection } from "@libp2p/utils";
import { assert, toError } from "../../protocol/errors.ts";
import { proveMembership } from "./cluster-proof.ts";
import { shareSocket, socketOf } from "./counted-tcp.ts";
import { type KeyRing, singleKey } from "./key-ring.ts";
import { type AgreedKey, agreeOnKey } from "./keyed-admission.ts";
import { openssl } from "./pipeline/openssl.ts";
import { PIPELINE_ALPN, PipelineConnection, startPipeline } from "./pipeline/pipeline-connection.ts";
import { hostOfCertificate, makeCredentials } from "./tls-certificate.ts";
import { TlsConnection, takeOver } from "./tls-connection.ts";
import { ALPN_LIBP2P, type Credentials, handshake } from "./tls-handshake.ts";

const TLS_PROTOCOL = "/tls/1.0.0";
const YAMUX_PROTOCOL = "/yamux/1.0.0";
const CLUSTER_TLS_PROTOCOL = "/sojourn/tls/1.0.0";

export type NativeTlsComponents = { privateKey: PrivateKey; upgrader: Upgrader };

export type NativeTlsOptions = {
  /** If set, both ends must agree on one of these keys before the handshake. */
  keys?: KeyRing;
  /**
   * Used when `keys` is absent: random bytes that every host of the cluster knows. A peer that does not know them is
   * refused.
   */
  clusterSecret?: Uint8Array;
  /** Only the channels of `Libp2pConnection` can use a pipeline. */
  offersPipeline?: boolean;
  /** Makes this process's certificate and its private key. Tests may replace it. */
  credentials?: (privateKey: PrivateKey) => Promise<Credentials>;
};

export function nativeTls(options: NativeTlsOptions = {}) {
  return (components: NativeTlsComponents): ConnectionEncrypter => new NativeTls(components, options);
}

const NONE: ReadonlyMap<string, StreamMuxerFactory> = new Map();

type Role = "client" | "server";

type ProofOf = { agreed: AgreedKey; role: Role; remotePeer: PeerId; signal: AbortSignal | undefined };

class NativeTls implements ConnectionEncrypter {
  readonly protocol: string;
  readonly #components: NativeTlsComponents;
  readonly #keys: KeyRing | undefined;
  readonly #self: PeerId;
  readonly #offersPipeline: boolean;
  readonly #certify: (privateKey: PrivateKey) => Promise<Credentials>;
  /**
   * The certificate of this process, used for all connections. The specification asks for no more, and making a
   * certificate is half the cost of a handshake.
   */
  #credentials: Promise<Credentials> | undefined;

  constructor(components: NativeTlsComponents, options: NativeTlsOptions) {
    const { clusterSecret, credentials = makeCredentials } = options;
    this.#keys = options.keys ?? (clusterSecret === undefined ? undefined : singleKey(clusterSecret));
    this.protocol = this.#keys === undefined ? TLS_PROTOCOL : CLUSTER_TLS_PROTOCOL;
    this.#components = components;
    this.#self = peerIdFromPrivateKey(components.privateKey);
    this.#certify = credentials;
    this.#offersPipeline = options.offersPipeline ?? false;
  }

  secureInbound(stream: MessageStream, options?: SecureConnectionOptions): Promise<SecuredConnection> {
    return this.#secure(stream, options, "server");
  }

  secureOutbound(stream: MessageStream, options?: SecureConnectionOptions): Promise<SecuredConnection> {
    return this.#secure(stream, options, "client");
  }

  async #secure(
    raw: MessageStream,
    options: SecureConnectionOptions | undefined,
    role: Role,
  ): Promise<SecuredConnection> {
    assert(raw instanceof AbstractMultiaddrConnection, "TLS needs the connection of a socket");
    const socket = socketOf(raw);
    const signal = options?.signal;
    let tls: TLSSocket | undefined;
    try {
      this.#credentials ??= this.#certify(this.#components.privateKey);
      const credentials = await this.#credentials.catch((error: unknown) => {
        // The next connection tries again: the process may only have lacked a file descriptor.
        this.#credentials = undefined;
        throw error;
      });
      const agreed = await this.#agree(raw, role, options);
      await takeOver(raw, socket);
      const muxers = options?.skipStreamMuxerNegotiation === true ? NONE : this.#muxers();
      tls = await handshake(socket, { role, credentials, muxers: [...muxers.keys()], signal });
      const remotePeer = await this.#verified(tls, options?.remotePeer);
      const streamMuxer = chosenMuxer(tls, muxers);
      const first = tls;
      const prove = async (): Promise<void> =>
        agreed && this.#prove(first, { agreed, role, remotePeer, signal });
      const hasPipeline = tls.alpnProtocol === PIPELINE_ALPN;
      const pipeline = hasPipeline ? await startPipeline(tls, { socket, role, prove, signal }) : undefined;
      if (!hasPipeline) await prove();
      signal?.throwIfAborted();
      if (tls.destroyed || raw.status !== "open")
        throw new Error("the connection was closed during the handshake");
      const connection = pipeline ? new PipelineConnection(raw, tls, pipeline) : new TlsConnection(raw, tls);
      shareSocket(connection, raw);
      // Resume the socket: it has been paused since the handshake, and attaching a listener does not resume
      // it.
      if (!hasPipeline) tls.resume();
      return { connection, remotePeer, ...(streamMuxer === undefined ? {} : { streamMuxer }) };
    } catch (error) {
      tls?.destroy();
      raw.abort(toError(error));
      throw error;
    }
  }

  /** Returns the peer's identity, as its certificate proves it. TLS itself was told to accept any certificate. */
  async #verified(tls: TLSSocket, expected: PeerId | undefined): Promise<PeerId> {
    const certificate = tls.getPeerX509Certificate();
    if (certificate === undefined) throw new InvalidCryptoExchangeError("the peer sent no certificate");
    if (certificate.issuerCertificate !== undefined)
      throw new InvalidCryptoExchangeError("the peer sent a chain of certificates");
    if (tls.isSessionReused()) throw new InvalidCryptoExchangeError("resumed sessions are not accepted");
    const peer = await hostOfCertificate(certificate);
    if (expected !== undefined && !expected.equals(peer)) throw new UnexpectedPeerError();
    return peer;
  }

  async #agree(
    raw: MessageStream,
    role: Role,
    options: SecureConnectionOptions = {},
  ): Promise<AgreedKey | undefined> {
    if (this.#keys === undefined) return undefined;
    return agreeOnKey(raw, this.#keys, { ...options, role: role === "client" ? "dialler" : "listener" });
  }

  async #prove(tls: TLSSocket, { agreed, role, remotePeer, signal }: ProofOf): Promise<void> {
    const ours = this.#self.toMultihash().bytes;
    const theirs = remotePeer.toMultihash().bytes;
    const [client, server] = role === "client" ? [ours, theirs] : [theirs, ours];
    await proveMembership(tls, { secret: agreed.binding, role, client, server, signal });
  }

  #muxers(): ReadonlyMap<string, StreamMuxerFactory> {
    const muxers = this.#components.upgrader.getStreamMuxers();
    const yamux = muxers.get(YAMUX_PROTOCOL);
    if (yamux === undefined || !this.#offersPipeline || openssl() === undefined) return muxers;
    return new Map([[PIPELINE_ALPN, yamux], ...muxers]);
  }
}

function chosenMuxer(
  tls: TLSSocket,
  muxers: ReadonlyMap<string, StreamMuxerFactory>,
): StreamMuxerFactory | undefined {
  const { alpnProtocol } = tls;
  if (alpnProtocol === ALPN_LIBP2P) return undefined;
  const muxer = typeof alpnProtocol === "string" ? muxers.get(alpnProtocol) : undefined;
  if (muxer === undefined)
    throw new InvalidCryptoExchangeError(
      `the TLS handshake chose no supported stream multiplexer: ${alpnProtocol}`,
    );
  return muxer;
}
