/**
 * A `Network` over libp2p: TCP, Noise or TLS, yamux.
 *
 * libp2p is made for open networks of many strangers; a cluster has few hosts that stream for minutes. The settings
 * below change the defaults that would break that, and this folder's tests cover each of them.
 */

import type { Socket } from "node:net";
import { type Identify, identify } from "@libp2p/identify";
import type { Connection as Libp2pStreams, PrivateKey, Stream } from "@libp2p/interface";
import { mdns } from "@libp2p/mdns";
import { peerIdFromPrivateKey } from "@libp2p/peer-id";
import { type Ping, ping } from "@libp2p/ping";
import { CODE_P2P, type Multiaddr, multiaddr } from "@multiformats/multiaddr";
import { createLibp2p, type Libp2p } from "libp2p";
import { assert, messageOf, toError } from "../../protocol/errors.ts";
import { SerialQueue } from "../../storage/queues.ts";
import { AddressWatch } from "./address-watch.ts";
import { Admission, type AdmissionOptions } from "./admission.ts";
import { boundedYamux, type YamuxBounds } from "./bounded-yamux.ts";
import type { StreamChannelOptions } from "./channel.ts";
import { countedTcp, knownSocketOf, socketOf } from "./counted-tcp.ts";
import { dialFailure, isSilence } from "./dial-failure.ts";
import { NetworkError, NOT_ADMITTED } from "./errors.ts";
import { GOSSIP_ADMISSION, type Gossip } from "./gossip.ts";
import { type GossipOptions, type GossipsubDeps, GossipsubGossip } from "./gossipsub.ts";
import { HandshakeRooms, sourceOf } from "./handshake-rooms.ts";
import type { AdmissionKey, KeyedNetwork, KeyRing } from "./key-ring.ts";
import { keyOf } from "./keyed-admission.ts";
import { CHANNELS_MAX, Libp2pConnection } from "./libp2p-connection.ts";
import { MeetingPoint } from "./meeting/meeting-point.ts";
import { parseSeatAddress } from "./meeting/seat-address.ts";
import { NarrowPaths } from "./narrow-paths.ts";
import type { ChannelHandler, Connection, HostId, Network } from "./network.ts";
import type { NetworkLog } from "./network-log.ts";
import { ipOf, type OuterAddress, OwnAddresses } from "./own-addresses.ts";
import { isFar } from "./pace.ts";
import { SharedPort } from "./shared-port.ts";
import { tcpInfo } from "./socket-options.ts";

/**
 * The receive window of every stream, from its first byte. 4 MiB are enough for 10 Gbit/s with a round trip of 3 ms.
 *
 * It is a constant, not an option: yamux does not announce the window, so each side assumes that the peer has
 * the same, and a difference ends the whole connection.
 */
export const STREAM_WINDOW_SIZE = 4 << 20;
/**
 * The receive window of a stream from a distant host, once it has received `STREAM_WINDOW_SIZE` bytes. Enough for 1
 * Gbit/s with a round trip of 100 ms, if `net.ipv4.tcp_rmem` allows as much.
 */
const FAR_WINDOW_SIZE = 16 << 20;
const READ_BUFFER_SIZE_MAX = 2 * FAR_WINDOW_SIZE;

/** Maximum number of connections from hosts that are joining by invitation. Beyond it, the oldest is cut. */
export const GUESTS_MAX = 32;
/** How long a host that joins by an invitation may stay connected: twice as long as it waits for the answer. */
const GUEST_TIMEOUT_MS = 60_000;

/**
 * The options of one network. Each process has its own network: that of the control process carries gossip and RPC
 * requests, that of the data process disk and memory data.
 */
export type Libp2pNetworkOptions = AdmissionOptions & {
  /**
   * Multiaddrs such as /ip4/0.0.0.0/tcp/4701; with port 0 the system chooses a port. If empty, this network only dials.
   */
  listen: readonly string[];
  /**
   * Multiaddrs that other hosts are told instead of those in `listen`, for example behind a port forward. If
   * empty, no host can dial this one.
   */
  announce?: readonly string[];
  /** A further address of this host, unless `announce` is set. */
  outerAddress?: OuterAddress;
  /**
   * If set, announces this host's addresses on the local network by mDNS, and calls `onFound` for other hosts there.
   */
  mdns?: { onFound(peer: HostId, addresses: readonly string[]): void };
  channel?: StreamChannelOptions;
  /** How long a handshake may take, whichever host has dialled. */
  dialTimeoutMs?: number;
  closeTimeoutMs?: number;
  /** If true, never use small TCP segments, not even on a path that loses large packets. `#carriesLarge` sets this. */
  hasLargeSegments?: boolean;
  /** The options of gossip. If absent, this network carries no gossip. */
  gossip?: GossipOptions;
};

/** Size of the ping that tests whether large packets get through. It is larger than one packet. */
const LARGE_PROBE_BYTES = 4096;
const SILENT_LOG: NetworkLog = { debug: () => {}, info: () => {}, warn: () => {} };

type Services = { identify: Identify; ping: Ping };

export class Libp2pNetwork implements KeyedNetwork {
  readonly self: HostId;
  readonly meetings: MeetingPoint;

  readonly #privateKey: PrivateKey;
  readonly #log: NetworkLog;
  readonly #options: Libp2pNetworkOptions;
  readonly #dialTimeoutMs: number;
  readonly #handlers = new Map<string, ChannelHandler>();
  readonly #connections = new Map<Libp2pStreams, Libp2pConnection>();
  /** By peer: the queue in which dials to that host run one after the other. The queues are never removed. */
  readonly #dials = new Map<string, SerialQueue>();
  readonly #admission: Admission;
  readonly #handshakes: HandshakeRooms;
  readonly #guests = new Set<Libp2pConnection>();
  readonly #onConnection = new Set<(connection: Connection) => void>();
  readonly #gossip: GossipsubGossip | undefined;
  readonly #paths: NarrowPaths;
  readonly #ownAddresses: OwnAddresses;
  readonly #onAddresses = new Set<(addresses: readonly string[]) => void>();
  readonly #addressWatch: AddressWatch;
  readonly #port = new SharedPort((socket, hello) => this.meetings.arrived(socket, hello));
  #node: Libp2p<Services> | undefined;
  #stopping: Promise<void> | undefined;

  constructor(
    { privateKey, log }: { privateKey: PrivateKey; log: NetworkLog },
    options: Libp2pNetworkOptions,
  ) {
    this.#privateKey = privateKey;
    this.#log = log;
    this.#options = options;
    this.#admission = new Admission(log, options);
    this.#handshakes = new HandshakeRooms((source) => options.keys?.isMemberAt?.(source) ?? false);
    this.#dialTimeoutMs = options.dialTimeoutMs ?? 10_000;
    this.self = peerIdFromPrivateKey(privateKey).toString();
    const gossiped: GossipsubDeps = {
      log,
      refusal: (streams) => this.#admission.refusal(streams, GOSSIP_ADMISSION),
      cut: (streams, reason) => this.#cut(this.#connectionOf(streams), reason),
    };
    this.#gossip = options.gossip === undefined ? undefined : new GossipsubGossip(gossiped, options.gossip);
    this.#paths = new NarrowPaths(log, (address) => this.#carriesLarge(address));
    this.#ownAddresses = new OwnAddresses(this.self, options.announce, options.outerAddress);
    this.#addressWatch = new AddressWatch({
      addresses: () => this.#ownAddresses.refreshed(),
      connections: () => this.#connections.values(),
      onChange: (addresses) => {
        log.info("this host's addresses changed", { role: options.role, addresses });
        for (const listener of this.#onAddresses) listener(addresses);
      },
    });
    this.meetings = new MeetingPoint({
      role: options.role,
      log,
      connections: () => this.#connections.values(),
      isMember: (host) => options.keys === undefined || options.keys.offer(host).length > 0,
      isNarrow: (ip) => this.#isNarrow(ip),
      suspectNarrow: (ip) => this.#paths.stalled(ip),
      dialOver: (socket, peer, signal) => this.#dialOnce(addressOf(socket, peer), signal, socket),
      accept: (socket) => this.#port.accept(socket),
    });
  }

  get gossip(): Gossip {
    assert(this.#gossip !== undefined, "a network without gossip");
    return this.#gossip;
  }

  addresses(): readonly string[] {
    return this.#ownAddresses.all();
  }

  /** Calls `listener` when this host's dialable addresses change. */
  onAddresses(listener: (addresses: readonly string[]) => void): void {
    this.#onAddresses.add(listener);
  }

  /** Calls `listener` with the IP addresses to which large packets get lost, whenever they change. */
  onNarrowPaths(listener: (ips: readonly string[]) => void): void {
    this.#paths.watch(listener);
  }

  connections(): readonly Connection[] {
    return [...this.#connections.values()];
  }

  onConnection(listener: (connection: Connection) => void): void {
    this.#onConnection.add(listener);
  }

  keyOf(connection: Connection): AdmissionKey | undefined {
    return connection instanceof Libp2pConnection ? keyOf(connection) : undefined;
  }

  recheck(): void {
    for (const [streams, connection] of [...this.#connections]) {
      const reason = this.#admission.refusal(streams);
      if (reason !== undefined) this.#cut(connection, reason);
    }
    this.meetings.recheck();
  }

  async start(): Promise<void> {
    assert(this.#node === undefined, "a network starts once");
    const node = await this.#createNode();
    this.#node = node;
    node.addEventListener("connection:open", ({ detail }) => {
      const connection = this.#connectionOf(detail);
      if (this.#isMember(detail)) this.#handshakes.sawMember(socketOf(detail).remoteAddress);
      else this.#boundGuest(connection);
      if (this.#passesRouter(connection, socketOf(detail))) this.meetings.watch(connection, socketOf(detail));
      this.#gossip?.opened(detail);
      for (const listener of this.#onConnection) listener(connection);
    });
    node.addEventListener("transport:listening", ({ detail }) => {
      this.#ownAddresses.listening(detail);
      this.#port.listening(detail);
    });
    node.addEventListener("peer:identify", ({ detail: { connection: streams, observedAddr } }) => {
      const connection = this.#connections.get(streams);
      if (observedAddr === undefined || connection?.direction !== "outbound") return;
      if (connection.way.kind === "direct")
        this.meetings.seenAt(observedAddr.toString(), connection, socketOf(streams));
    });
    node.addEventListener("peer:discovery", ({ detail: { id, multiaddrs } }) => {
      this.#options.mdns?.onFound(id.toString(), multiaddrs.map(String));
    });
    for (const [protocol, handler] of this.#handlers) await this.#register(node, protocol, handler);
    try {
      await node.start();
    } catch (error) {
      const reason = messageOf(error);
      // libp2p fails only if this host cannot listen on the first address: it accepts a host without IPv6.
      const [addresses = ""] = this.#options.listen;
      throw new NetworkError({ code: "NETWORK_LISTEN_FAILED", addresses, reason }, { cause: error });
    }
    this.#gossip?.start();
    this.#addressWatch.start();
    this.#log.info("network started", { role: this.#options.role, addresses: this.addresses() });
  }

  stop(): Promise<void> {
    this.#stopping ??= this.#stop();
    return this.#stopping;
  }

  async handle(protocol: string, handler: ChannelHandler): Promise<void> {
    assert(!this.#handlers.has(protocol), `two handlers of ${protocol}`);
    this.#handlers.set(protocol, handler);
    if (this.#node !== undefined) await this.#register(this.#node, protocol, handler);
  }

  async dial(address: string, signal?: AbortSignal): Promise<Connection> {
    const seat = parseSeatAddress(address);
    if (seat !== undefined) return this.meetings.dialSeat(address, seat, signal);
    const target = parse(address);
    const key = peerIn(target) ?? address;
    // All hosts with libvirt or Docker have the same address on its bridge. This host would log its own dial as a stranger's.
    if (key !== this.self && this.#ownAddresses.isListenedAt(target.toString())) {
      const reason = "this host has the same address";
      throw new NetworkError({ code: "NETWORK_UNREACHABLE", address, reason });
    }
    // Dial the same peer only once at a time: libp2p would merge simultaneous dials into one connection, even
    // with `force`.
    const queue = this.#dials.get(key) ?? new SerialQueue();
    this.#dials.set(key, queue);
    return queue.run(() => this.#dialOnce(target, signal), signal);
  }

  /** Makes one dial attempt. `met`: an already connected socket, hole-punched or relayed. */
  async #dialOnce(target: Multiaddr, signal: AbortSignal | undefined, met?: Socket): Promise<Connection> {
    signal?.throwIfAborted();
    const node = this.#node;
    if (node === undefined || this.#stopping !== undefined) {
      throw new NetworkError({ code: "NETWORK_CLOSED", peer: this.self, what: "network" });
    }
    const address = target.toString();
    // Do not probe the MTU of a hole-punched or relayed socket: its address cannot be dialled.
    const ip = met === undefined ? ipOf(address) : undefined;
    const wasNarrow = this.#paths.isNarrow(ip);
    const timeout = AbortSignal.timeout(this.#dialTimeoutMs);
    const bounded = signal === undefined ? timeout : AbortSignal.any([signal, timeout]);
    try {
      const dialling =
        met === undefined
          ? node.dial(target, { force: true, signal: bounded })
          : this.#port.dial(met, target, bounded);
      const connection = this.#connectionOf(await dialling);
      await this.#admitted(connection, address, bounded);
      void this.#paths.worked(ip ?? "", address);
      return connection;
    } catch (error) {
      if (signal?.aborted) throw signal.reason;
      if (error instanceof NetworkError) throw error;
      // The handshake stalled, perhaps because large packets get lost. Dial again with small segments.
      const mayShrink = !wasNarrow && this.#options.hasLargeSegments !== true;
      if (mayShrink && this.#paths.isNarrow(ip)) return this.#dialOnce(target, signal);
      if (timeout.aborted) {
        const reason = `no answer within ${this.#dialTimeoutMs} ms`;
        throw new NetworkError({ code: "NETWORK_UNREACHABLE", address, reason }, { cause: error });
      }
      throw dialFailure(error, address);
    }
  }

  /**
   * Waits for the peer's first answer. libp2p reports a successful dial before the peer has checked this host's
   * identity, so only an answer proves that this host was admitted.
   */
  async #admitted(connection: Libp2pConnection, address: string, signal: AbortSignal): Promise<void> {
    try {
      await connection.answered(signal);
    } catch (error) {
      connection.abort(new Error("the connection was not admitted"));
      if (signal.aborted) throw signal.reason;
      const reason = NOT_ADMITTED;
      throw new NetworkError({ code: "NETWORK_REFUSED", address, reason }, { cause: error });
    }
  }

  /**
   * Tests whether large packets reach the host at `address`, with a ping of a few kilobytes. Uses a separate network,
   * because libp2p would merge this dial with another one.
   */
  async #carriesLarge(address: string): Promise<boolean> {
    const { role, keys, prologueBytes } = this.#options;
    const known = { ...(keys && { keys }), ...(prologueBytes && { prologueBytes }) };
    const probe = new Libp2pNetwork(
      { privateKey: this.#privateKey, log: SILENT_LOG },
      { role, ...known, listen: [], hasLargeSegments: true },
    );
    await probe.start();
    try {
      const connection = (await probe.dial(address)) as Libp2pConnection;
      await connection.ping(undefined, LARGE_PROBE_BYTES);
      return true;
    } catch {
      return false;
    } finally {
      await probe.stop();
    }
  }

  async #stop(): Promise<void> {
    this.#gossip?.stop();
    this.#addressWatch.stop();
    await Promise.all([...this.#connections.values()].map((connection) => connection.close()));
    await this.meetings.stop();
    await this.#node?.stop();
    this.#log.info("network stopped", { role: this.#options.role });
  }

  async #register(node: Libp2p, protocol: string, handler: ChannelHandler): Promise<void> {
    const onStream = (stream: Stream, streams: Libp2pStreams): void => {
      const connection = this.#connectionOf(streams);
      // Make the channel before any check: the stream's first bytes may arrive at once, and are lost if no code reads
      // them.
      const channel = connection.adopt(stream);
      const reason =
        this.#stopping === undefined ? this.#admission.refusal(streams, protocol) : "the daemon stops";
      if (reason !== undefined) {
        this.#cut(connection, reason);
        return;
      }
      runHandler(handler, channel, connection).catch((error: unknown) => {
        this.#log.warn("a request from another host failed", { protocol, peer: channel.peer, error });
        channel.abort(toError(error));
      });
    };
    const limits = { maxInboundStreams: CHANNELS_MAX, maxOutboundStreams: CHANNELS_MAX };
    await node.handle(protocol, onStream, limits);
  }

  #connectionOf(streams: Libp2pStreams): Libp2pConnection {
    let connection = this.#connections.get(streams);
    if (connection === undefined) {
      const { channel = {}, closeTimeoutMs = 10_000 } = this.#options;
      const onStalled = (): void => this.#paths.stalled(connection?.remoteIp);
      connection = new Libp2pConnection(streams, {
        channel,
        closeTimeoutMs,
        onStalled,
      });
      if (streams.status === "open") {
        this.#connections.set(streams, connection);
        streams.addEventListener("close", () => this.#connections.delete(streams), { once: true });
      }
    }
    return connection;
  }

  /**
   * Limits the time and the number of connections of hosts that connect with an invitation. They only need to join,
   * so they must not use up all connections.
   */
  #boundGuest(guest: Libp2pConnection): void {
    this.#guests.add(guest);
    const timer = setTimeout(() => this.#cut(guest, "it did not join in time"), GUEST_TIMEOUT_MS).unref();
    guest.onClose(() => {
      clearTimeout(timer);
      this.#guests.delete(guest);
    });
    const [oldest] = this.#guests;
    if (this.#guests.size > GUESTS_MAX) this.#cut(oldest!, "too many hosts join at once");
  }

  /** Whether the peer is connected as a member. A host that is just joining by an invitation is not. */
  #isMember(streams: Libp2pStreams): boolean {
    return this.#admission.refusal(streams, GOSSIP_ADMISSION) === undefined;
  }

  /** Whether the connection passes a NAT or relay: it is punched, relayed, or from an address no member announces. */
  #passesRouter({ way, direction }: Libp2pConnection, { remoteAddress = "" }: Socket): boolean {
    if (way.kind !== "direct") return true;
    if (direction === "outbound" || /^(?:127\.|::1$)/.test(remoteAddress)) return false;
    return this.#options.keys?.isMemberAt?.(sourceOf(remoteAddress)) === false;
  }

  /** The control network sends little data, so it always uses small segments. */
  #isNarrow(ip: string | undefined): boolean {
    const { hasLargeSegments, role } = this.#options;
    return hasLargeSegments !== true && (role === "control" || this.#paths.isNarrow(ip));
  }

  #cut(connection: Libp2pConnection, reason: string): void {
    this.#admission.log({ peer: connection.peer, reason });
    connection.abort(new Error(`no longer admitted: ${reason}`));
  }

  #tcp(): ReturnType<typeof countedTcp> {
    return countedTcp({
      ...TCP,
      isUrgent: this.#options.role === "control",
      isNarrow: (address) => this.#isNarrow(ipOf(address)),
      onUpgradeFailed: (raw, error) => {
        const failure = this.#admission.outboundFailure(raw, error);
        if (isAbort(failure.cause) || isSilence(failure.cause))
          this.#paths.stalled(ipOf(raw.remoteAddr.toString()));
        return failure;
      },
      onInbound: (raw, socket) => {
        this.#port.divert(raw, socket);
        return this.#handshakes.enter(raw, socket);
      },
      onInboundFailed: (raw, error) => {
        if (!this.#port.isTaken(raw)) this.#admission.inboundFailed(raw, error);
      },
    });
  }

  #createNode(): Promise<Libp2p<Services>> {
    const { listen, announce = [], mdns: discovery } = this.#options;
    for (const address of [...listen, ...announce]) parse(address);
    return createLibp2p<Services>({
      start: false,
      privateKey: this.#privateKey,
      addresses: { listen: [...listen], announce: [...announce] },
      transports: [this.#port.transport(this.#tcp())],
      connectionEncrypters: this.#admission.encrypters(),
      streamMuxers: [boundedYamux(YAMUX, YAMUX_BOUNDS)],
      connectionGater: this.#admission.gater(() => this.#stopping !== undefined),
      peerDiscovery: discovery === undefined ? [] : [mdns({ serviceTag: MDNS_SERVICE })],
      // Turn off libp2p's monitor, which aborts a connection if a ping is not answered in time. On a busy connection
      // the answer waits behind disk data, so the monitor would abort exactly the connections in use.
      connectionMonitor: { enabled: false },
      connectionManager: {
        maxConnections: 4096,
        // Maximum number of new connections from one address in a second. After a power cut, all hosts of a cluster may
        // dial at once, and from one address.
        inboundConnectionThreshold: 1000,
        // libp2p does not limit the number of handshakes at a time, because `HandshakeRooms` does.
        maxIncomingPendingConnections: Number.POSITIVE_INFINITY,
        dialTimeout: this.#dialTimeoutMs,
        addressDialTimeout: this.#dialTimeoutMs,
        inboundUpgradeTimeout: this.#dialTimeoutMs,
        inboundStreamProtocolNegotiationTimeout: this.#dialTimeoutMs,
        outboundStreamProtocolNegotiationTimeout: this.#dialTimeoutMs,
      },
      services: {
        identify: identify(),
        ping: ping({ maxInboundStreams: 64, maxOutboundStreams: 64 }),
        ...(this.#gossip === undefined ? {} : { gossip: this.#gossip.service() }),
      },
    });
  }
}

/**
 * Makes a network that can only dial, with keys of its own. It is used for a single request, and can run beside any
 * other network of this host.
 */
export function dialOnlyNetwork(deps: { privateKey: PrivateKey; log: NetworkLog }, keys: KeyRing): Network {
  return new Libp2pNetwork(deps, { role: "control", listen: [], keys });
}

/** The name under which Sojourn announces itself by mDNS. Other programs have other names. */
const MDNS_SERVICE = "_sojourn._udp.local";

/**
 * Let the system probe idle connections, so that a host that has lost power is noticed within 25 s. `noDelay` is
 * already tcp's default.
 */
const TCP = {
  inboundSocketInactivityTimeout: 0,
  outboundSocketInactivityTimeout: 0,
  dialOpts: { keepAlive: true, keepAliveInitialDelay: 15_000 },
  listenOpts: { keepAlive: true, keepAliveInitialDelay: 15_000 },
};

const YAMUX = {
  // Turn off yamux's own pings. The system (`TCP` above) and membership already test each connection. In an idle
  // cluster of twenty hosts the pings would be a quarter of the traffic, and yamux does not even end a connection
  // whose pings are not answered.
  enableKeepAlive: false,
  maxInboundStreams: CHANNELS_MAX,
  maxOutboundStreams: CHANNELS_MAX,
  /**
   * Maximum number of streams that may arrive before this side is ready for them. If there are more, the connection
   * ends.
   */
  maxEarlyStreams: CHANNELS_MAX,
  streamOptions: {
    initialStreamWindowSize: STREAM_WINDOW_SIZE,
    maxStreamWindowSize: STREAM_WINDOW_SIZE,
    maxReadBufferLength: READ_BUFFER_SIZE_MAX,
  },
};

const YAMUX_BOUNDS: YamuxBounds = {
  frameSizeMax: STREAM_WINDOW_SIZE,
  farWindowSize: FAR_WINDOW_SIZE,
  isFar: (connection) => {
    const socket = knownSocketOf(connection);
    return socket !== undefined && isFar(tcpInfo(socket));
  },
};

/** Whether an error means that a time limit or a caller ended the work. */
function isAbort(error: unknown): boolean {
  return error instanceof Error && (error.name === "AbortError" || error.name === "TimeoutError");
}

async function runHandler(handler: ChannelHandler, ...channel: Parameters<ChannelHandler>): Promise<void> {
  await handler(...channel);
}

function parse(address: string): Multiaddr {
  try {
    return multiaddr(address);
  } catch (error) {
    throw new NetworkError({ code: "NETWORK_BAD_ADDRESS", address }, { cause: error });
  }
}

function addressOf({ remoteFamily, remoteAddress, remotePort }: Socket, peer: HostId): Multiaddr {
  return parse(`/${remoteFamily === "IPv6" ? "ip6" : "ip4"}/${remoteAddress}/tcp/${remotePort}/p2p/${peer}`);
}

function peerIn(address: Multiaddr): HostId | undefined {
  return address.getComponents().findLast((component) => component.code === CODE_P2P)?.value;
}
