/**
 * Implements `Network` inside one process, without sockets, for tests of code that uses a network.
 *
 *    const hub = new MemoryHub();
 *    const a = hub.join("a"), b = hub.join("b");
 *
 * Frames are copied when they are sent, as on a real connection. A sender has to wait when the reader has one window
 * of unread bytes, like on a stream of the real network.
 */

import { type ChannelEnd, channelPair, type MemoryChannel } from "../../../node/transport/channel-pair.ts";
import { NetworkError } from "../../../node/transport/errors.ts";
import type {
  Channel,
  ChannelHandler,
  Connection,
  HostId,
  Network,
} from "../../../node/transport/network.ts";
import { assert, toError } from "../../../protocol/errors.ts";

export type MemoryHubOptions = { frameSizeMax?: number; windowSizeBytes?: number };

export class MemoryHub {
  readonly #hosts = new Map<string, MemoryNetwork>();
  readonly options: Required<MemoryHubOptions>;

  constructor({ frameSizeMax = 2 << 20, windowSizeBytes = 4 << 20 }: MemoryHubOptions = {}) {
    this.options = { frameSizeMax, windowSizeBytes };
  }

  /** Adds a host with this name. Its address is /memory/NAME/p2p/NAME. */
  join(name: HostId, options: { frameSizeMax?: number } = {}): MemoryNetwork {
    assert(!this.#hosts.has(name), `two hosts named ${name}`);
    const host = new MemoryNetwork(this, name, { ...this.options, ...options });
    this.#hosts.set(name, host);
    return host;
  }

  /** Frees the host's name for its next process. Its connections stay as they are. */
  leave(name: HostId): void {
    this.#hosts.delete(name);
  }

  at(name: string): MemoryNetwork | undefined {
    return this.#hosts.get(name);
  }
}

export class MemoryNetwork implements Network {
  readonly self: HostId;
  readonly options: Required<MemoryHubOptions>;
  readonly #hub: MemoryHub;
  readonly #handlers = new Map<string, ChannelHandler>();
  readonly #connections = new Set<MemoryConnection>();
  #state: "new" | "started" | "stopped" = "new";

  constructor(hub: MemoryHub, self: HostId, options: Required<MemoryHubOptions>) {
    this.#hub = hub;
    this.self = self;
    this.options = options;
  }

  addresses(): readonly string[] {
    return this.#state === "started" ? [`/memory/${this.self}/p2p/${this.self}`] : [];
  }

  connections(): readonly Connection[] {
    return [...this.#connections];
  }

  async handle(protocol: string, handler: ChannelHandler): Promise<void> {
    assert(!this.#handlers.has(protocol), `two handlers of ${protocol}`);
    this.#handlers.set(protocol, handler);
  }

  handlerOf(protocol: string): ChannelHandler | undefined {
    return this.#handlers.get(protocol);
  }

  async start(): Promise<void> {
    assert(this.#state === "new", "a network starts once");
    this.#state = "started";
  }

  async stop(): Promise<void> {
    this.#state = "stopped";
    await Promise.all([...this.#connections].map((connection) => connection.close()));
  }

  async dial(address: string, signal?: AbortSignal): Promise<Connection> {
    signal?.throwIfAborted();
    if (this.#state !== "started") {
      throw new NetworkError({ code: "NETWORK_CLOSED", peer: this.self, what: "network" });
    }
    const [, kind, name, , expected] = address.split("/");
    if (kind !== "memory" || name === undefined) {
      throw new NetworkError({ code: "NETWORK_BAD_ADDRESS", address });
    }
    const host = this.#hub.at(name);
    if (host === undefined || host.#state !== "started") {
      throw new NetworkError({ code: "NETWORK_UNREACHABLE", address, reason: "nobody there" });
    }
    if (expected !== undefined && expected !== host.self) {
      throw new NetworkError({ code: "NETWORK_WRONG_PEER", address });
    }
    if (host === this) throw new NetworkError({ code: "NETWORK_REFUSED", address, reason: "own address" });
    const ours = new MemoryConnection(this, host, "outbound");
    const theirs = new MemoryConnection(host, this, "inbound");
    ours.join(theirs);
    theirs.join(ours);
    this.#keep(ours);
    host.#keep(theirs);
    return ours;
  }

  #keep(connection: MemoryConnection): void {
    this.#connections.add(connection);
    connection.onClose(() => this.#connections.delete(connection));
  }
}

export class MemoryConnection implements Connection {
  readonly peer: HostId;
  readonly direction: "inbound" | "outbound";
  readonly #host: MemoryNetwork;
  readonly #remote: MemoryNetwork;
  readonly #channels = new Set<MemoryChannel>();
  readonly #listeners = new Set<(error: Error | undefined) => void>();
  #other: MemoryConnection | undefined;
  #open = true;
  #sent = 0;
  #received = 0;

  constructor(host: MemoryNetwork, remote: MemoryNetwork, direction: "inbound" | "outbound") {
    this.#host = host;
    this.#remote = remote;
    this.peer = remote.self;
    this.direction = direction;
  }

  join(other: MemoryConnection): void {
    this.#other = other;
  }

  async open(protocol: string, signal?: AbortSignal): Promise<Channel> {
    signal?.throwIfAborted();
    this.#otherEnd();
    if (this.#remote.handlerOf(protocol) === undefined)
      throw new NetworkError({ code: "NETWORK_NO_PROTOCOL", peer: this.peer, protocol });
    return this.openEarly(protocol, signal);
  }

  async openEarly(protocol: string, signal?: AbortSignal): Promise<Channel> {
    signal?.throwIfAborted();
    const other = this.#otherEnd();
    const endOf = (connection: MemoryConnection): ChannelEnd => ({
      host: connection.#host.self,
      frameSizeMax: connection.#host.options.frameSizeMax,
      onSent: (sizeBytes) => connection.#count(sizeBytes),
    });
    const [ours, theirs] = channelPair(
      protocol,
      [endOf(this), endOf(other)],
      this.#host.options.windowSizeBytes,
    );
    this.#keep(ours);
    const handler = this.#remote.handlerOf(protocol);
    if (handler === undefined) {
      ours.abort(new NetworkError({ code: "NETWORK_NO_PROTOCOL", peer: this.peer, protocol }));
      return ours;
    }
    other.#keep(theirs);
    runHandler(handler, theirs, other).catch((error: unknown) => {
      theirs.abort(toError(error));
    });
    return ours;
  }

  async ping(signal?: AbortSignal): Promise<number> {
    signal?.throwIfAborted();
    this.#otherEnd();
    const askedAt = performance.now();
    await new Promise((resolve) => setImmediate(resolve));
    return performance.now() - askedAt;
  }

  sendSteadily(): void {}

  pace(): undefined {}

  bytesSent(): number {
    return this.#sent;
  }

  bytesReceived(): number {
    return this.#received;
  }

  bytesArrived(): number {
    return 0;
  }

  onClose(listener: (error: Error | undefined) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  async close(): Promise<void> {
    await Promise.all([...this.#channels].map((channel) => channel.closing));
    this.#dropBoth(undefined);
  }

  /** Cuts the connection without telling either end, as if its cable were pulled. */
  cut(): void {
    this.#dropBoth(new Error("connection reset"));
  }

  #otherEnd(): MemoryConnection {
    if (!this.#open || this.#other === undefined) {
      throw new NetworkError({ code: "NETWORK_CLOSED", peer: this.peer, what: "connection" });
    }
    return this.#other;
  }

  #count(sizeBytes: number): void {
    this.#sent += sizeBytes;
    if (this.#other !== undefined) this.#other.#received += sizeBytes;
  }

  #keep(channel: MemoryChannel): void {
    this.#channels.add(channel);
  }

  #dropBoth(error: Error | undefined): void {
    this.#drop(error);
    if (this.#other !== undefined) this.#other.#drop(error);
  }

  #drop(error: Error | undefined): void {
    if (!this.#open) return;
    this.#open = false;
    for (const channel of this.#channels) channel.lose();
    this.#channels.clear();
    for (const listener of this.#listeners) listener(error);
    this.#listeners.clear();
  }
}

async function runHandler(handler: ChannelHandler, ...channel: Parameters<ChannelHandler>): Promise<void> {
  await handler(...channel);
}
