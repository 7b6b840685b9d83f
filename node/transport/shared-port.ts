/**
 * Lets rendezvous connections ("meetings") share libp2p's TCP port, and lets libp2p dial and accept over their sockets.
 * Uses internals of @libp2p/tcp; `meetings.test.ts` fails if they change.
 */

import type { Server, Socket } from "node:net";
import type { Connection, Listener, MultiaddrConnection, Transport, Upgrader } from "@libp2p/interface";
import type { Multiaddr } from "@multiformats/multiaddr";
import { assert } from "../../protocol/errors.ts";
import { renewed } from "./meeting/sockets.ts";
import { HELLO_SIZE, MEETING } from "./meeting/wire.ts";

type Connecting = { _connect(address: Multiaddr, options: { connected?: Socket }): Promise<Socket> };
type Receiving = MultiaddrConnection & { onData(data: Uint8Array): void };

export class SharedPort {
  readonly #onHello: (socket: Socket, hello: Buffer) => boolean;
  readonly #servers: Server[] = [];
  readonly #taken = new WeakSet<MultiaddrConnection>();
  #dialling: { transport: Transport; upgrader: Upgrader } | undefined;

  /** `onHello` is called for each incoming rendezvous connection, and returns whether its ticket is valid. */
  constructor(onHello: (socket: Socket, hello: Buffer) => boolean) {
    this.#onHello = onHello;
  }

  /** Wraps the transport factory `make`, so that this class can use the transport too. */
  transport<Components>(make: (components: Components) => Transport) {
    return (components: Components & { upgrader: Upgrader }): Transport => {
      const transport = make(components);
      const inner = transport as unknown as Connecting;
      const connect = inner._connect.bind(inner);
      inner._connect = async (address, options) => options.connected ?? connect(address, options);
      this.#dialling = { transport, upgrader: components.upgrader };
      return transport;
    };
  }

  listening(listener: Listener): void {
    this.#servers.push((listener as unknown as { server: Server }).server);
  }

  /** Makes the handshakes over a connected socket. libp2p's own `dial` would merge this with a dial in progress. */
  dial(connected: Socket, address: Multiaddr, signal: AbortSignal): Promise<Connection> {
    assert(this.#dialling !== undefined, "a dial before the network has started");
    const { transport, upgrader } = this.#dialling;
    const options = { upgrader, signal, connected };
    return transport.dial(address, options);
  }

  accept(socket: Socket): void {
    const server = this.#servers.find(({ listening }) => listening);
    if (server === undefined || socket.destroyed) socket.destroy();
    else server.emit("connection", socket);
  }

  /**
   * Takes a new connection away from libp2p if its first byte marks a rendezvous. Until its hello is complete, the
   * limits for handshakes apply (`handshake-rooms.ts`).
   */
  divert(raw: MultiaddrConnection, socket: Socket): void {
    const connection = raw as Receiving;
    const { onData } = connection;
    let isLibp2p: boolean | undefined;
    let hello = Buffer.alloc(0);
    connection.onData = (data) => {
      isLibp2p ??= data[0] !== MEETING;
      if (isLibp2p) return onData.call(connection, data);
      if (hello.length >= HELLO_SIZE) return;
      hello = Buffer.concat([hello, data]);
      if (hello.length >= HELLO_SIZE) setImmediate(() => this.#take(raw, socket, hello));
    };
  }

  /** Whether `divert` took the connection. libp2p's handshake then fails, but that does not count as a refusal. */
  isTaken(raw: MultiaddrConnection): boolean {
    return this.#taken.has(raw);
  }

  #take(raw: MultiaddrConnection, socket: Socket, hello: Buffer): void {
    if (socket.destroyed) return;
    if (this.#onHello(renewed(socket), hello)) this.#taken.add(raw);
    raw.abort(new Error("a connection presented an unknown or expired relay ticket"));
  }
}
