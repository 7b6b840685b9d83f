/**
 * Carries maintenance records between hosts. Gossip spreads them, so that every host can show a run. Only a poll, which
 * asks each member directly, lets a host go down. A host that knows of no run sends nothing.
 */

import { join } from "node:path";
import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import type { Answer } from "../../../protocol/maintain/lock.ts";
import type { HostRecord } from "../../../protocol/maintain/records.ts";
import { holdsLock, openOrders } from "../../../protocol/maintain/runs.ts";
import { untilAborted } from "../../../storage/queues.ts";
import { Objection } from "../../contract/schemas/maintain.ts";
import { NodeError } from "../../errors/errors.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { Log } from "../../system/log.ts";
import { type HostSigner, hostSigner } from "../../transport/host-signer.ts";
import type { Identity } from "../../transport/identity.ts";
import type { KeyedNetwork } from "../../transport/key-ring.ts";
import type { Connection } from "../../transport/network.ts";
import { Exchange } from "../cluster/exchange.ts";
import { RECORD_SIZE_MAX, signJson } from "../cluster/signed-json.ts";
import type { ClusterView } from "../cluster-view.ts";
import { Allowance } from "../peers/allowance.ts";
import { OffenceLog } from "../peers/offence-log.ts";
import { answerOn, askHost } from "../peers/request.ts";
import { RECORD_PURPOSE, readRecord } from "./record-schema.ts";
import { RecordStore, type StoredRecord } from "./record-store.ts";

export const RECORDS_PROTOCOL = "/sojourn/maintain-records/1.0.0";
export const POLL_PROTOCOL = "/sojourn/maintain/1.0.0";

const FORMAT = "sojourn-maintain-v1";
const RecordsFile = z.object({ format: z.literal(FORMAT), records: z.array(z.base64()) });
const Question = z.object({ records: z.array(z.base64()).max(2) });
const Reply = Question.extend({ objections: z.array(z.object(Objection.shape)) });

const ANSWER_MS = 15_000;
const COMPARE_EVERY_MS = 10_000;
/** Rate limit for the polls of one host, because each makes this host look at all of its VMs. */
const POLLS = { burst: 30, perSecond: 2 };

export type MaintainLinkDeps = {
  identity: Identity;
  dataDir: string;
  network: KeyedNetwork;
  gossip: Pick<ClusterView, "links" | "membership" | "peers">;
  log: Log;
};

export class MaintainLink {
  readonly store: RecordStore;
  readonly #deps: MaintainLinkDeps;
  readonly #exchange: Exchange;
  readonly #offences: OffenceLog;
  #onChange = (): void => undefined;
  #timer: NodeJS.Timeout | undefined;

  constructor(deps: MaintainLinkDeps) {
    const { identity, dataDir, log } = deps;
    this.#deps = deps;
    this.#offences = new OffenceLog(log, "maintain");
    const path = join(dataDir, "maintain.json");
    const file = new JsonFile(path, {
      schema: RecordsFile,
      empty: { format: FORMAT, records: [] },
      onDamage: () =>
        log.error("the stored maintenance runs cannot be read; they are fetched from the other hosts", {
          path,
        }),
    });
    const signer = hostSigner(identity.privateKey, RECORD_PURPOSE);
    this.store = new RecordStore(
      {
        self: identity.hostId,
        members: () => [identity.hostId, ...this.others()],
        sign: (record) => signed(record, signer),
        save: (records) => file.change(({ format }) => ({ format, records: textsOf(records) })),
        onChange: (own) => this.#changed(own),
      },
      bytesOf(file.read().records)
        .map(readRecord)
        .filter((read) => typeof read !== "string"),
    );
    const set = {
      ids: () => this.store.signed().map(({ id }) => id),
      get: (wanted: string) => this.store.signed().find(({ id }) => id === wanted)?.bytes,
    };
    this.#exchange = new Exchange(
      { protocol: RECORDS_PROTOCOL, set: () => set, learn: (items, from) => this.#learn(items, from) },
      log,
    );
  }

  /**
   * Registers the handlers of other hosts' messages. Call it before the network starts: without a handler, this host
   * would pass for an earlier version, which holds no lock.
   */
  async serve(host: {
    objectionsTo(peer: string): Promise<readonly Objection[]>;
    onChange(): void;
  }): Promise<void> {
    const { identity, network, gossip } = this.#deps;
    const polls = new Allowance(POLLS);
    this.#onChange = host.onChange;
    await this.#exchange.serve(network);
    await answerOn(network, { protocol: POLL_PROTOCOL, question: Question }, async (peer, { records }) => {
      if (!polls.take(peer)) throw new Error("too many requests");
      if (!this.others().includes(peer)) throw new Error("the asking host is not known as a member");
      await this.#learnAll(records, peer);
      const objections = await host.objectionsTo(peer);
      return { records: textsOf(this.store.signed([identity.hostId, peer])), objections };
    });
    network.onConnection((connection) => {
      if (gossip.membership.isMember(connection.peer) && this.store.signed().length > 0)
        this.#exchange.run(connection).catch(() => undefined);
    });
    gossip.membership.onChange(({ to }) => {
      if (to === undefined || to === "left") this.#onChange();
    });
    this.#timer = setInterval(() => this.#compareWithOne(), COMPARE_EVERY_MS).unref();
  }

  async stop(): Promise<void> {
    clearInterval(this.#timer);
    await this.store.idle();
  }

  /** The other members, except those that have left. */
  others(): string[] {
    const { identity, gossip } = this.#deps;
    const hosts = gossip.peers.views().map(({ host }) => host);
    return hosts.filter((host) => host !== identity.hostId && gossip.membership.statusOf(host) !== "left");
  }

  /** Has the member store this host's record, and stores the member's. Never rejects. */
  async ask(host: string): Promise<Answer> {
    const { identity, gossip } = this.#deps;
    const question = { records: textsOf(this.store.signed([identity.hostId, host])) };
    const signal = AbortSignal.timeout(ANSWER_MS);
    try {
      const reply = await askHost(gossip.links, { host, protocol: POLL_PROTOCOL }, question, signal);
      const { records, objections } = Reply.parse(reply);
      await this.#learnAll(records, host);
      return { kind: "answered", objections };
    } catch (error) {
      return { kind: this.#silentAfter(error, host) };
    }
  }

  /** Exchanges all records with the member. Never rejects. */
  compareWith(host: string): Promise<Answer["kind"]> {
    return this.#with(host, (connection) => this.#exchange.run(connection));
  }

  /** Makes up for a lost message during a run. */
  #compareWithOne(): void {
    const { records } = this.store;
    if (
      openOrders(records).length === 0 &&
      !records.values().some(({ turn, offered }) => offered || holdsLock(turn))
    )
      return;
    const hosts = this.#deps.gossip.membership.active();
    if (hosts.length > 0) void this.compareWith(hosts[Math.floor(Math.random() * hosts.length)]!);
    this.#onChange();
  }

  #changed(own: StoredRecord | undefined): void {
    this.#onChange();
    if (own === undefined) return;
    for (const host of this.#deps.gossip.membership.active())
      void this.#with(host, (connection) => this.#exchange.push(connection, [own.bytes]));
  }

  async #with(host: string, work: (connection: Connection) => Promise<void>): Promise<Answer["kind"]> {
    const signal = AbortSignal.timeout(ANSWER_MS);
    try {
      await untilAborted(this.#deps.gossip.links.connect(host, RECORDS_PROTOCOL, signal).then(work), signal);
      return "answered";
    } catch (error) {
      return this.#silentAfter(error, host);
    }
  }

  #silentAfter(error: unknown, peer: string): "silent" {
    this.#deps.log.debug("maintenance records were not exchanged", { peer, reason: messageOf(error) });
    return "silent";
  }

  /** A record that cannot be read may hold a lock, so it fails the poll. */
  async #learnAll(texts: readonly string[], from: string): Promise<void> {
    const { refused } = await this.#learn(bytesOf(texts), from);
    if (refused.length > 0) throw new Error(`a maintenance record is ${refused[0]}`);
  }

  async #learn(items: readonly Uint8Array[], from: string): Promise<{ refused: string[] }> {
    const read = items.map(readRecord);
    const refused = read.filter((each) => typeof each === "string");
    for (const kind of refused) this.#offences.note(from, kind);
    await this.store.learn(read.filter((each) => typeof each !== "string"));
    return { refused };
  }
}

function signed(record: HostRecord, signer: HostSigner): StoredRecord {
  // A record holds up to two orders, and needs room for its turn.
  if (JSON.stringify(record.offered ?? "").length < 0.4 * RECORD_SIZE_MAX) return signJson(record, signer);
  throw new NodeError("MAINTAIN_REFUSED", {
    reason: "the run names too many hosts",
    remedy: "name at most 400 hosts at a time",
  });
}

function textsOf(records: readonly StoredRecord[]): string[] {
  return records.map(({ bytes }) => Buffer.from(bytes).toString("base64"));
}

function bytesOf(texts: readonly string[]): Uint8Array[] {
  return texts.map((text) => Buffer.from(text, "base64"));
}
