/** Starts real networks on loopback, and TCP relays that can count, stop and cut the data between them. */

import { once } from "node:events";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { generateKeyPair } from "@libp2p/crypto/keys";
import type { PrivateKey } from "@libp2p/interface";
import { Libp2pNetwork, type Libp2pNetworkOptions } from "../../../node/transport/libp2p-network.ts";
import type { Network } from "../../../node/transport/network.ts";

const silent = { debug: () => {}, info: () => {}, warn: () => {} };

export class Hosts {
  readonly #running: { stop(): Promise<void> }[] = [];

  async start(options: Partial<Libp2pNetworkOptions> = {}): Promise<Libp2pNetwork> {
    const host = await this.create(options);
    await host.start();
    return host;
  }

  async create(options: Partial<Libp2pNetworkOptions> = {}, identity?: PrivateKey): Promise<Libp2pNetwork> {
    const privateKey = identity ?? (await generateKeyPair("Ed25519"));
    const listen = ["/ip4/127.0.0.1/tcp/0"];
    const host = new Libp2pNetwork({ privateKey, log: silent }, { listen, role: "data", ...options });
    this.#running.push(host);
    return host;
  }

  /** Starts a relay in front of the host. It connects to the host from the address `from`. */
  async relay(host: Network, from = "127.0.0.1"): Promise<Relay> {
    const relay = new Relay(host, from);
    await relay.start();
    this.#running.push(relay);
    return relay;
  }

  async stop(): Promise<void> {
    await Promise.all(this.#running.splice(0).map((part) => part.stop()));
  }
}

export class Relay {
  address = "";
  /**
   * `bytesIn`: how many bytes the relay has received from hosts that dialled it. `bytesBack`: how many it has
   * received from the host behind it.
   */
  bytesIn = 0;
  bytesBack = 0;
  onBytes: (bytes: Buffer) => void = () => {};
  readonly #host: Network;
  readonly #from: string;
  /** For each socket, the other socket to which its bytes are passed on. */
  readonly #sockets = new Map<Socket, Socket>();
  readonly #server = createServer({ allowHalfOpen: true }, (socket) => this.#accept(socket));

  constructor(host: Network, from: string) {
    this.#host = host;
    this.#from = from;
  }

  async start(): Promise<void> {
    this.#server.listen(0, "127.0.0.1");
    await once(this.#server, "listening");
    const { port } = this.#server.address() as AddressInfo;
    this.address = `/ip4/127.0.0.1/tcp/${port}/p2p/${this.#host.self}`;
  }

  /**
   * Closes all connections without a message of any protocol above TCP, as when a host dies. Both ends see only that
   * their socket ends (a FIN).
   */
  sever(): void {
    for (const socket of this.#sockets.keys()) socket.destroy();
  }

  /** Resets all connections. Both ends see a TCP reset. */
  reset(): void {
    for (const socket of this.#sockets.keys()) socket.resetAndDestroy();
  }

  /** Stops passing on data. The connections stay open, so neither end is told. */
  freeze(): void {
    for (const socket of this.#sockets.keys()) socket.unpipe().pause();
  }

  thaw(): void {
    for (const [socket, other] of this.#sockets) socket.pipe(other);
  }

  async stop(): Promise<void> {
    this.sever();
    if (!this.#server.listening) return;
    this.#server.close();
    await once(this.#server, "close");
  }

  #accept(near: Socket): void {
    const port = Number(this.#host.addresses()[0]!.split("/")[4]);
    const far = connect({ port, host: "127.0.0.1", localAddress: this.#from, allowHalfOpen: true });
    for (const [socket, other] of [
      [near, far],
      [far, near],
    ] as const) {
      this.#sockets.set(socket, other);
      socket.on("error", () => socket.destroy());
      socket.on("close", () => this.#sockets.delete(socket));
    }
    near.on("data", (bytes: Buffer) => {
      this.bytesIn += bytes.byteLength;
      this.onBytes(bytes);
    });
    far.on("data", (bytes: Buffer) => (this.bytesBack += bytes.byteLength));
    near.pipe(far);
    far.pipe(near);
  }
}
