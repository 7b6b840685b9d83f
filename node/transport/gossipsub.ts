/**
 * `Gossip` over @libp2p/gossipsub, between admitted hosts only.
 *
 * gossipsub is made for open networks. Some of its behaviour would silently lose messages here; each case has a test.
 *
 * - It suspects an attacker behind a dozen hosts with the same address. Here that score has the weight 0.
 * - It learns of a peer from libp2p's identify, and opens one stream to the peer for all connections. If the
 *   connection with that stream is lost, it never opens another. So we tell gossipsub of its peers
 *   (`GossipRegistrar`), and every few seconds tell it again of those to which it has no stream.
 * - When a stream from a peer breaks, it forgets the peer and closes its own stream to the peer, but the peer goes on
 *   sending into a stream that no code reads. So we check the stream on which gossipsub sends, and make it open
 *   another one when either side has closed it.
 * - Publishing a message without any connected peer throws an error, unless `allowPublishToZeroTopicPeers` is set.
 * - A new mesh takes a heartbeat to form. So a host sends its own messages to all connected peers (`floodPublish`),
 *   and only forwards other hosts' messages along the mesh.
 * - It answers a host that was away with all missing messages in one RPC. `piecesOf` splits that RPC.
 *
 * gossipsub does not limit how much a peer may send; `RpcBudget` does.
 */

import {
  type GossipSub,
  type GossipSubComponents,
  type GossipsubOpts,
  gossipsub,
  type Message,
  TopicValidatorResult,
} from "@libp2p/gossipsub";
import type { RPC } from "@libp2p/gossipsub/message";
import type { Connection, PeerId, Stream, StreamHandler, Topology } from "@libp2p/interface";
import { assert, messageOf } from "../../protocol/errors.ts";
import { GOSSIP_DATA_SIZE_MAX, type Gossip, type GossipJudge, type GossipVerdict } from "./gossip.ts";
import type { HostId } from "./network.ts";
import type { NetworkLog } from "./network-log.ts";
import { RPC_LIMITS, RpcBudget } from "./rpc-budget.ts";
import { piecesOf } from "./rpc-pieces.ts";

export type GossipOptions = {
  /** Called for a peer that breaks the rules. */
  onOffence(peer: HostId, kind: "flood" | "oversized" | "ignored", detail: Record<string, unknown>): void;
};

export type GossipsubDeps = {
  log: NetworkLog;
  /** Returns the reason why gossip must not use this connection; undefined if it may. */
  refusal(connection: Connection): string | undefined;
  cut(connection: Connection, reason: string): void;
};

/**
 * The only version of the protocol that this host offers. All hosts of a cluster have it, so a stream opens without a
 * round trip of negotiation.
 */
const PROTOCOL = "/meshsub/1.2.0";
/** Maximum number of unsent bytes for one peer. Above it, the peer's stream is reset and reopened. */
const OUTBOUND_BUFFER_SIZE_MAX = 4 << 20;
const ATTACH_EVERY_MS = 3_000;
const ATTACH_AFTER_MS = 50;
const OPEN_TIMEOUT_MS = 2_000;
/**
 * Messages of a peer with a lower score are ignored. A peer reaches this score when it forwards nine invalid messages
 * within minutes.
 */
const GRAYLIST_SCORE = -80;

export class GossipsubGossip implements Gossip {
  readonly #deps: GossipsubDeps;
  readonly #options: GossipOptions;
  readonly #judges = new Map<string, GossipJudge>();
  readonly #registrar: GossipRegistrar;
  #pubsub: GossipSub | undefined;

  constructor(deps: GossipsubDeps, options: GossipOptions) {
    this.#deps = deps;
    this.#options = options;
    this.#registrar = new GossipRegistrar(deps, options, (peer) => {
      return (this.#pubsub as unknown as OpenPubsub | undefined)?.streamsOutbound.get(peer)?.rawStream;
    });
  }

  listen(topic: string, judge: GossipJudge): void {
    assert(this.#pubsub === undefined, "topics are known before the network starts");
    assert(!this.#judges.has(topic), `two judges of ${topic}`);
    this.#judges.set(topic, judge);
  }

  publish(topic: string, data: Uint8Array): void {
    assert(data.byteLength <= GOSSIP_DATA_SIZE_MAX, "a message over its size");
    this.#pubsub?.publish(topic, data).catch((error: unknown) => {
      this.#deps.log.debug("not published", { topic, reason: messageOf(error) });
    });
  }

  /** Returns the service that libp2p starts. */
  service() {
    return (components: GossipSubComponents): GossipSub => {
      const make = gossipsub(settings([...this.#judges.keys()]));
      const { privateKey, peerId, peerStore, connectionManager, logger } = components;
      this.#registrar.under(components.registrar);
      const registrar = this.#registrar as unknown as GossipSubComponents["registrar"];
      const pubsub = make({ privateKey, peerId, peerStore, connectionManager, logger, registrar });
      pubsub.protocols = [PROTOCOL];
      sendInPieces(pubsub);
      for (const [topic, judge] of this.#judges) {
        pubsub.topicValidators.set(topic, (from, message) => this.#verdict(judge, { from, message }));
      }
      pubsub.addEventListener("gossipsub:heartbeat", () => this.#nameIgnored(pubsub));
      this.#pubsub = pubsub;
      return pubsub;
    };
  }

  /** Subscribes to the topics, and starts to give gossipsub its peers. Call it when libp2p has started. */
  start(): void {
    for (const topic of this.#judges.keys()) this.#pubsub?.subscribe(topic);
    this.#registrar.start();
  }

  stop(): void {
    this.#registrar.stop();
  }

  opened(connection: Connection): void {
    this.#registrar.opened(connection);
  }

  async #verdict(
    judge: GossipJudge,
    { from, message }: { from: PeerId; message: Message },
  ): Promise<TopicValidatorResult> {
    if (message.type !== "signed" || message.data.byteLength > GOSSIP_DATA_SIZE_MAX) {
      return TopicValidatorResult.Reject;
    }
    const { data, from: author } = message;
    try {
      return RESULT[await judge({ author: author.toString(), from: from.toString(), data })];
    } catch (error) {
      this.#deps.log.warn("a cluster message from another host could not be checked", {
        peer: from.toString(),
        error,
      });
      return TopicValidatorResult.Ignore;
    }
  }

  #nameIgnored(pubsub: GossipSub): void {
    for (const peer of pubsub.getPeers()) {
      const score = (pubsub as unknown as OpenPubsub).score.score(peer.toString());
      if (score >= GRAYLIST_SCORE) continue;
      const reason = "that host forwarded invalid cluster messages";
      this.#options.onOffence(peer.toString(), "ignored", { reason });
    }
  }
}

/** Fields of gossipsub beyond its public interface. */
type OpenPubsub = {
  score: { score(peer: string): number };
  streamsOutbound: ReadonlyMap<string, { rawStream: Stream }>;
};

/**
 * Internal fields of gossipsub: `sendRpc` sends a message (RPC) to a peer, and `gossip` holds the offers (IHAVE) that
 * wait to be added to the next one.
 */
type SendingPubsub = {
  sendRpc(peer: string, rpc: RPC): boolean;
  piggybackGossip(peer: string, rpc: RPC, ihave: RPC.ControlIHave[]): void;
  gossip: Map<string, RPC.ControlIHave[]>;
};

function sendInPieces(pubsub: GossipSub): void {
  const inside = pubsub as unknown as SendingPubsub;
  const { streamsOutbound } = pubsub as unknown as OpenPubsub;
  const sendRpc = inside.sendRpc?.bind(pubsub);
  assert(sendRpc !== undefined && inside.gossip !== undefined, "gossipsub sends otherwise than it did");
  inside.sendRpc = (peer, rpc) => {
    const ihave = inside.gossip.get(peer);
    if (ihave !== undefined) {
      // Add the waiting offers (IHAVE) before the message is split. Otherwise gossipsub would add all of them to the
      // first piece, which could become too large.
      inside.piggybackGossip(peer, rpc, ihave);
      inside.gossip.delete(peer);
    }
    let isSent = false;
    for (const piece of piecesOf(rpc)) {
      // If the peer's queue is half full, drop the rest of the message: a full queue would reset the stream. The lost
      // part arrives later, when the two hosts compare their data.
      const waitingBytes = streamsOutbound.get(peer)?.rawStream.writeBufferLength ?? 0;
      if (isSent && waitingBytes > OUTBOUND_BUFFER_SIZE_MAX / 2) return true;
      if (!sendRpc(peer, piece)) return isSent;
      isSent = true;
    }
    return isSent;
  };
}

const RESULT: Record<GossipVerdict, TopicValidatorResult> = {
  accept: TopicValidatorResult.Accept,
  ignore: TopicValidatorResult.Ignore,
  reject: TopicValidatorResult.Reject,
};

/**
 * Stands between libp2p's registrar and gossipsub. It checks streams from other hosts and limits what they may send,
 * and it alone tells gossipsub which peers there are.
 */
class GossipRegistrar {
  readonly #deps: GossipsubDeps;
  readonly #options: GossipOptions;
  readonly #budgets = new Map<HostId, RpcBudget>();
  readonly #connections = new Map<HostId, Set<Connection>>();
  #real: GossipSubComponents["registrar"] | undefined;
  /** Returns the stream on which gossipsub sends to a peer. */
  readonly #outbound: (peer: HostId) => Stream | undefined;
  #topology: Topology | undefined;
  #attaching: NodeJS.Timeout | undefined;

  constructor(deps: GossipsubDeps, options: GossipOptions, outbound: (peer: HostId) => Stream | undefined) {
    this.#deps = deps;
    this.#options = options;
    this.#outbound = outbound;
  }

  under(real: GossipSubComponents["registrar"]): void {
    this.#real = real;
  }

  start(): void {
    this.#attaching = setInterval(() => this.#attachAll(), ATTACH_EVERY_MS);
    this.#attaching.unref();
    this.#attachAll();
  }

  stop(): void {
    clearInterval(this.#attaching);
  }

  async handle(protocol: string, handler: StreamHandler, limits?: object): Promise<void> {
    await this.#real?.handle(
      protocol,
      (stream, connection) => {
        const reason = this.#deps.refusal(connection);
        if (reason !== undefined) return this.#deps.cut(connection, reason);
        this.#govern(stream, connection);
        return handler(stream, bounded(connection));
      },
      limits,
    );
  }

  async unhandle(protocol: string): Promise<void> {
    await this.#real?.unhandle(protocol);
  }

  async register(_protocol: string, topology: Topology): Promise<string> {
    this.#topology = topology;
    return "ours";
  }

  unregister(_id: string): void {
    this.#topology = undefined;
  }

  opened(connection: Connection): void {
    if (this.#deps.refusal(connection) !== undefined) return;
    const peer = connection.remotePeer.toString();
    const all = this.#connections.get(peer) ?? new Set();
    this.#connections.set(peer, all.add(connection));
    connection.addEventListener("close", () => this.#closed(connection), { once: true });
    this.#attach(connection);
  }

  #closed(connection: Connection): void {
    const peer = connection.remotePeer.toString();
    const rest = this.#connections.get(peer);
    rest?.delete(connection);
    if (rest === undefined) return;
    if (rest.size > 0) {
      // The peer has other connections left. gossipsub may not have noticed yet that this one was closed. Wait a
      // moment, then check that gossipsub has a working stream to the peer.
      setTimeout(() => this.#keepAttached(rest), ATTACH_AFTER_MS).unref();
      return;
    }
    this.#connections.delete(peer);
    void this.#topology?.onDisconnect?.(connection.remotePeer);
  }

  #attachAll(): void {
    for (const all of this.#connections.values()) this.#keepAttached(all);
  }

  /**
   * Makes sure that gossipsub has a working stream to the peer. gossipsub uses only one stream for each peer. If
   * either side has closed that stream, the peer gets a new one.
   */
  #keepAttached(all: ReadonlySet<Connection>): void {
    const any = [...all].find(({ status }) => status === "open");
    if (any === undefined) return;
    const stream = this.#outbound(any.remotePeer.toString());
    if (stream?.writeStatus === "writable" && stream.remoteWriteStatus === "writable") return;
    void ended(stream).then(() => this.#attach(any));
  }

  #attach(connection: Connection): void {
    if (connection.status !== "open") return;
    void this.#topology?.onConnect?.(connection.remotePeer, bounded(connection));
  }

  #govern(stream: Stream, connection: Connection): void {
    const peer = connection.remotePeer.toString();
    const budget = this.#budgets.get(peer) ?? new RpcBudget();
    this.#budgets.set(peer, budget);
    budget.govern(stream, {
      onOversized: (sizeBytes) => {
        this.#options.onOffence(peer, "oversized", { sizeBytes });
        this.#deps.cut(connection, `it sent an oversized message of ${sizeBytes} bytes`);
      },
      onFlood: () =>
        this.#options.onOffence(peer, "flood", {
          reason: "it sends more cluster messages than its rate limit allows",
        }),
    });
  }
}

/**
 * Returns the connection with a time limit for opening a stream. gossipsub opens its streams one after the other, so
 * one that hangs would block the rest.
 */
function bounded(connection: Connection): Connection {
  const newStream: Connection["newStream"] = (protocols, options) =>
    connection.newStream(protocols, { ...options, signal: AbortSignal.timeout(OPEN_TIMEOUT_MS) });
  return Object.create(connection, { newStream: { value: newStream } }) as Connection;
}

/**
 * Ends a stream to a peer. Closes it before aborting it: the peer would take an abort for an error, forget this host,
 * and ignore the next stream, too.
 */
async function ended(stream: Stream | undefined): Promise<void> {
  await stream?.close({ signal: AbortSignal.timeout(OPEN_TIMEOUT_MS) }).catch(() => undefined);
  // Now abort the stream. The peer may keep its side open, and gossipsub opens no new stream while it has this one.
  stream?.abort(new Error("the stream to the other host is no longer usable"));
}

function settings(topics: readonly string[]): Partial<GossipsubOpts> {
  return {
    globalSignaturePolicy: "StrictSign",
    allowPublishToZeroTopicPeers: true,
    ignoreDuplicatePublishError: true,
    fallbackToFloodsub: false,
    floodPublish: true,
    // The heartbeat only chooses the hosts to which gossip is forwarded, and repairs losses. No message waits for it.
    // A heartbeat every second took a tenth of an idle daemon's CPU time.
    heartbeatInterval: 3_000,
    // Encode a message once for all receivers.
    batchPublish: true,
    emitSelf: false,
    doPX: false,
    tagMeshPeers: false,
    // Send "I have this message, do not send it to me" only for messages of at least this size. For smaller
    // ones, that costs more than receiving them twice.
    idontwantMinDataSize: 8 << 10,
    D: 6,
    Dlo: 4,
    Dhi: 12,
    Dlazy: 6,
    allowedTopics: [...topics],
    // Use the signature as the message's id. gossipsub recognises copies of a message by this id, and does not check
    // their signatures again.
    fastMsgIdFn: ({ signature }) => Buffer.from(signature ?? []).toString("latin1"),
    maxInboundDataLength: RPC_LIMITS.rpcSizeMax,
    maxOutboundBufferSize: OUTBOUND_BUFFER_SIZE_MAX,
    maxInboundStreams: 4,
    maxOutboundStreams: 4,
    decodeRpcLimits: {
      maxSubscriptions: 16,
      // An honest peer offers at most this many messages in one RPC (gossipsub's own limit, GossipsubMaxIHaveLength).
      // The peer's budget (`RpcBudget`) limits their size in bytes.
      maxMessages: 5_000,
      maxIhaveMessageIDs: 5_000,
      maxIwantMessageIDs: 5_000,
      maxIdontwantMessageIDs: 512,
      maxControlMessages: 32,
      maxPeerInfos: 0,
    },
    scoreThresholds: { gossipThreshold: -20, publishThreshold: -40, graylistThreshold: GRAYLIST_SCORE },
    scoreParams: {
      IPColocationFactorWeight: 0,
      // Do not punish a host that has offered messages and not delivered them: it may have been suspended for
      // a minute.
      behaviourPenaltyWeight: 0,
      decayInterval: 10_000,
      topics: Object.fromEntries(topics.map((topic) => [topic, TOPIC_SCORE])),
    },
  };
}

/**
 * How gossipsub scores a peer. Only provable offences count, because in a cluster a slow host is not a bad
 * one.
 */
const TOPIC_SCORE = {
  topicWeight: 1,
  timeInMeshWeight: 0,
  timeInMeshQuantum: 1,
  timeInMeshCap: 1,
  firstMessageDeliveriesWeight: 0,
  firstMessageDeliveriesDecay: 0.5,
  firstMessageDeliveriesCap: 1,
  meshMessageDeliveriesWeight: 0,
  meshMessageDeliveriesDecay: 0.5,
  meshMessageDeliveriesCap: 1,
  meshMessageDeliveriesThreshold: 1,
  meshMessageDeliveriesWindow: 0,
  meshMessageDeliveriesActivation: 1000,
  meshFailurePenaltyWeight: 0,
  meshFailurePenaltyDecay: 0.5,
  invalidMessageDeliveriesWeight: -1,
  // The penalty for an invalid message halves every minute.
  invalidMessageDeliveriesDecay: 0.89,
};
