/**
 * Exchanges the cluster's member list and secrets with the other members. A new statement is gossiped, and
 * each host checks it before forwarding. Secrets go from member to member over direct connections only.
 * Members compare both at every connect, and every 30 s with one member at random.
 */

import { messageOf, ProtocolError } from "../../../protocol/errors.ts";
import { decodeExchange, encodeExchange, itemFrames } from "../../../protocol/members/exchange.ts";
import type { Log } from "../../system/log.ts";
import {
  type ClusterKeys,
  MEMBERS_PROTOCOL,
  OPERATOR_PROTOCOL,
  SECRETS_PROTOCOL,
} from "../../transport/cluster-keys.ts";
import { encodeSecret } from "../../transport/cluster-secrets.ts";
import type { GossipMessage, GossipVerdict } from "../../transport/gossip.ts";
import type { KeyedNetwork } from "../../transport/key-ring.ts";
import type { Connection } from "../../transport/network.ts";
import { OffenceLog } from "../peers/offence-log.ts";
import type { Cluster } from "./cluster.ts";
import type { ClusterChange, HeardBy, Learned } from "./cluster-change.ts";
import { Exchange } from "./exchange.ts";

const COMPARE_EVERY_MS = 30_000;
/** How long a revoked host keeps its connections, to learn that it was revoked. */
const FAREWELL_TIMEOUT_MS = 1_000;
/**
 * Maximum number of bytes in one gossip message about members. The statement that admits a host takes at most a
 * kilobyte.
 */
const NEWS_SIZE_MAX = 32 << 10;

/** Stands for an empty set of operator's statements, on a host that follows no operator's key. */
const NONE = { ids: () => [], get: () => undefined };

export type ClusterGossipDeps = { cluster: Cluster; keys: ClusterKeys; network: KeyedNetwork; log: Log };

export class ClusterGossip {
  readonly #deps: ClusterGossipDeps;
  readonly #members: Exchange;
  readonly #secrets: Exchange;
  /** Exchanges the statements that the cluster's operator signed. */
  readonly #operator: Exchange;
  readonly #offences: OffenceLog;
  #timer: NodeJS.Timeout | undefined;

  constructor(deps: ClusterGossipDeps) {
    const { cluster, log } = deps;
    this.#deps = deps;
    this.#offences = new OffenceLog(log, "members");
    this.#members = new Exchange(
      {
        protocol: MEMBERS_PROTOCOL,
        set: () => cluster.list(),
        learn: (items, from) => this.#learn(items, { from, by: "comparison" }),
      },
      log,
    );
    this.#secrets = new Exchange(
      {
        protocol: SECRETS_PROTOCOL,
        set: () => cluster.secrets(),
        learn: async (items, from) => {
          const { refused } = await cluster.learnSecrets(items, from);
          this.#name(from, "wrong-secret", refused);
          return { refused };
        },
      },
      log,
    );
    this.#operator = new Exchange(
      {
        protocol: OPERATOR_PROTOCOL,
        set: () => (cluster.id === undefined ? undefined : (cluster.operator() ?? NONE)),
        learn: async (items, from) => {
          const { refused } = await cluster.operate(items, { from });
          this.#name(from, "operator-statement", refused);
          return { refused };
        },
      },
      log,
    );
  }

  /**
   * Registers the handlers of other hosts' messages. Call it before the network starts, so that no connection finds
   * them missing.
   */
  async start(): Promise<void> {
    const { cluster, network } = this.#deps;
    await this.#members.serve(network);
    await this.#secrets.serve(network);
    await this.#operator.serve(network);
    network.gossip.listen(MEMBERS_PROTOCOL, (message) => this.#overhear(message));
    network.onConnection((connection) => {
      // Only the host that dialled starts the comparison of the member lists: one comparison for each connection is
      // enough.
      if (connection.direction === "outbound" && this.#isMember(connection)) void this.compare(connection);
    });
    cluster.onChange((change) => this.#spread(change));
    this.#timer = setInterval(() => {
      const connections = this.#connections();
      const any = connections[Math.floor(Math.random() * connections.length)];
      if (any !== undefined) void this.compare(any);
    }, COMPARE_EVERY_MS);
    this.#timer.unref();
  }

  async stop(): Promise<void> {
    clearInterval(this.#timer);
  }

  /**
   * Compares the member list and the secrets with the peer's. Never rejects: if it fails, the next comparison repairs
   * that.
   */
  async compare(connection: Connection): Promise<void> {
    for (const exchange of [this.#operator, this.#members, this.#secrets]) {
      await exchange.run(connection).catch((error: unknown) => this.#failed(connection, error));
    }
  }

  /**
   * Tells revoked hosts that are still connected that they were revoked. Otherwise they would believe that
   * all other hosts are dead. Returns undefined when no such host is connected. Resolves within
   * FAREWELL_TIMEOUT_MS.
   */
  tellRevoked(): Promise<unknown> | undefined {
    const list = this.#deps.cluster.list();
    const told = this.#deps.network.connections().flatMap((connection) => {
      const revocation = list?.revocationOf(connection.peer);
      if (revocation === undefined) return [];
      const told = this.#members.push(connection, [revocation], { timeoutMs: FAREWELL_TIMEOUT_MS });
      return [told.catch((error: unknown) => this.#failed(connection, error))];
    });
    return told.length === 0 ? undefined : Promise.all(told);
  }

  /** Compares the operator's statements with every connected member, so that both get what they lack. Never rejects. */
  async compareOperator(): Promise<void> {
    await Promise.allSettled(this.#connections().map((connection) => this.#operator.run(connection)));
  }

  #spread({ news, secrets, operator, from }: ClusterChange): void {
    const { cluster, network } = this.#deps;
    for (const frame of itemFrames(news, { sizeMax: NEWS_SIZE_MAX })) {
      network.gossip.publish(MEMBERS_PROTOCOL, encodeExchange(frame));
    }
    if (operator) {
      const statements = cluster.operator()?.statements() ?? [];
      for (const connection of this.#connections()) {
        if (connection.peer === from) continue;
        this.#operator.push(connection, statements).catch((error) => this.#failed(connection, error));
      }
    }
    const newest = cluster.secrets()?.all()[0];
    if (!secrets || newest === undefined) return;
    for (const connection of this.#connections()) {
      if (connection.peer === from) continue;
      const failed = (error: unknown): void => this.#failed(connection, error);
      this.#secrets.push(connection, [encodeSecret(newest)]).catch(failed);
    }
  }

  /**
   * Handles gossiped statements about members. Any host may publish them, because each one is signed by its
   * author. Invalid ones are not forwarded.
   */
  async #overhear({ author, from, data }: GossipMessage): Promise<GossipVerdict> {
    const items = itemsOf(data);
    if (items === undefined) {
      this.#offences.note(author, "malformed", { broughtBy: from });
      return "reject";
    }
    const { added, wrong } = await this.#learn(items, { from, by: "gossip" });
    if (wrong > 0) return "reject";
    return added > 0 ? "accept" : "ignore";
  }

  async #learn(items: readonly Uint8Array[], heard: { from: string; by: HeardBy }): Promise<Learned> {
    const learned = await this.#deps.cluster.learnStatements(items, heard);
    this.#name(heard.from, learned.wrong > 0 ? "wrong-statement" : "too-much", learned.refused);
    return learned;
  }

  #name(offender: string, kind: string, refused: readonly string[]): void {
    const [reason] = refused;
    if (reason !== undefined) this.#offences.note(offender, kind, { reason, refused: refused.length });
  }

  /** Returns one connection for each connected member. */
  #connections(): Connection[] {
    const byPeer = new Map<string, Connection>();
    for (const connection of this.#deps.network.connections()) {
      if (this.#isMember(connection)) byPeer.set(connection.peer, connection);
    }
    return [...byPeer.values()];
  }

  #isMember(connection: Connection): boolean {
    const key = this.#deps.network.keyOf(connection);
    return key !== undefined && this.#deps.keys.isMemberKey(key);
  }

  #failed({ peer }: Connection, error: unknown): void {
    this.#deps.log.debug("members were not compared", { peer, reason: messageOf(error) });
  }
}

function itemsOf(data: Uint8Array): readonly Uint8Array[] | undefined {
  try {
    const frame = decodeExchange(data);
    return frame.type === "items" ? frame.items : undefined;
  } catch (error) {
    if (error instanceof ProtocolError) return undefined;
    throw error;
  }
}
