/**
 * Keeps the label records of all hosts, in memory and in the database, and exchanges them with the other members. Each
 * VM has a record of its own, so a change costs the same however many VMs there are. A host without records sends
 * nothing.
 */

import { setImmediate as nextTurn } from "node:timers/promises";
import { messageOf, quietly } from "../../../protocol/errors.ts";
import { LABELS_PROTOCOL, type LabelRecord } from "../../../protocol/labels.ts";
import { decodeExchange, encodeExchange, IDS_MAX } from "../../../protocol/members/exchange.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { SerialQueue, untilAborted } from "../../../storage/queues.ts";
import type { Log } from "../../system/log.ts";
import type { GossipMessage, GossipVerdict } from "../../transport/gossip.ts";
import type { HostSigner } from "../../transport/host-signer.ts";
import type { KeyedNetwork } from "../../transport/key-ring.ts";
import type { Connection } from "../../transport/network.ts";
import { Exchange } from "../cluster/exchange.ts";
import type { HostMembership } from "../membership/host-membership.ts";
import type { Links } from "../peers/links.ts";
import { OffenceLog } from "../peers/offence-log.ts";
import { decodeLabels, isGenuine, type SignedLabels, signLabels } from "./signed-labels.ts";

export type LabelRecordsDeps = {
  self: string;
  sign: HostSigner;
  metadata: Pick<Metadata, "labels">;
  network: KeyedNetwork;
  links: Pick<Links, "connect">;
  membership: Pick<HostMembership, "isMember" | "active">;
  log: Log;
  /** Whether the record is no longer needed. Such a record is only accepted from its author. */
  isObsolete(record: LabelRecord): boolean;
  onChange(record: LabelRecord): void;
};

/** The most bytes of another host's records that are kept: enough for 10,000 VMs with a few labels each. */
export const HOST_BYTES_MAX: number = 4 << 20;
const COMPARE_EVERY_MS = 30_000;
const ANSWER_MS = 2_000;
/** Other work gets its turn after this many signatures. */
const VERIFIED_AT_ONCE = 32;

export class LabelRecords {
  readonly #deps: LabelRecordsDeps;
  /** By subject, and then by author. */
  readonly #subjects = new Map<string, Map<string, SignedLabels>>();
  readonly #byId = new Map<string, SignedLabels>();
  readonly #bytesByHost = new Map<string, number>();
  readonly #writes = new SerialQueue();
  readonly #exchange: Exchange;
  readonly #offences: OffenceLog;
  /** The cache of `#offered`. */
  #ids: string[] | undefined;
  #timer: NodeJS.Timeout | undefined;

  constructor(deps: LabelRecordsDeps) {
    this.#deps = deps;
    this.#offences = new OffenceLog(deps.log, "labels");
    const set = { ids: () => this.#offered(), get: (id: string) => this.#byId.get(id)?.bytes };
    this.#exchange = new Exchange(
      { protocol: LABELS_PROTOCOL, set: () => set, learn: (items, from) => this.#learn(items, from) },
      deps.log,
    );
  }

  /** Reads the stored records, and registers the handlers of other hosts' messages. Call it before the network starts. */
  async serve(): Promise<void> {
    const { metadata, network, membership } = this.#deps;
    for (const stored of await metadata.labels.list()) {
      const signed = decodeLabels(Buffer.from(stored.signed, "base64"));
      if (signed !== undefined) this.#keep(signed);
    }
    await this.#exchange.serve(network);
    network.gossip.listen(LABELS_PROTOCOL, (message) => this.#overhear(message));
    // Compare on inbound connections too: a peer without records starts no comparison.
    network.onConnection((connection) => {
      if (this.#byId.size > 0 && membership.isMember(connection.peer))
        this.#exchange.run(connection).catch((error: unknown) => this.#failed(connection.peer, error));
    });
    this.#timer = setInterval(() => {
      const hosts = this.#byId.size > 0 ? membership.active() : [];
      if (hosts.length > 0) void this.compareWith(hosts[Math.floor(Math.random() * hosts.length)]!);
    }, COMPARE_EVERY_MS).unref();
  }

  async stop(): Promise<void> {
    clearInterval(this.#timer);
    await this.#writes.idle();
  }

  all(): SignedLabels[] {
    return [...this.#byId.values()];
  }

  /** Returns all hosts' records about a VM or a host. */
  about(subject: string): LabelRecord[] {
    return [...(this.#subjects.get(subject)?.values() ?? [])].map(({ record }) => record);
  }

  get(subject: string, author: string): LabelRecord | undefined {
    return this.#subjects.get(subject)?.get(author)?.record;
  }

  /** Signs a record of this host, stores it durably, and gossips it. */
  publish(record: LabelRecord): Promise<void> {
    const { sign, network } = this.#deps;
    return this.#writes.run(async () => {
      const signed = signLabels(record, sign);
      await this.#store([signed]);
      network.gossip.publish(LABELS_PROTOCOL, encodeExchange({ type: "items", items: [signed.bytes] }));
    });
  }

  /** Sends this host's record about `subject` to a host, and waits briefly until it is stored there. Never rejects. */
  async tell(host: string, subject: string): Promise<void> {
    const own = this.#subjects.get(subject)?.get(this.#deps.self);
    if (own !== undefined)
      await this.#with(host, (connection) => this.#exchange.push(connection, [own.bytes]));
  }

  /** Exchanges all records with a host, and waits briefly for that. Never rejects. */
  compareWith(host: string): Promise<void> {
    return this.#with(host, (connection) => this.#exchange.run(connection));
  }

  remove(signed: SignedLabels): Promise<void> {
    return this.#writes.run(async () => {
      if (!this.#byId.has(signed.id)) return;
      await this.#deps.metadata.labels.remove(signed.subject, signed.record.host);
      this.#drop(signed);
    });
  }

  /** Returns the ids of the records to compare. If there are too many, the hosts with the most records lose some. */
  #offered(): string[] {
    const weightOf = ({ record }: SignedLabels): number =>
      "domain" in record ? this.#bytesByHost.get(record.host)! : 0;
    this.#ids ??= this.all()
      .filter(({ record }) => this.#deps.membership.isMember(record.host))
      .sort((a, b) => weightOf(a) - weightOf(b))
      .slice(0, IDS_MAX)
      .map(({ id }) => id);
    return this.#ids;
  }

  async #overhear({ from, data }: GossipMessage): Promise<GossipVerdict> {
    const frame = quietly(() => decodeExchange(data));
    if (frame?.type !== "items" || frame.items.length !== 1) return "reject";
    const { refused, added } = await this.#learn(frame.items, from);
    if (refused.length > 0) return "reject";
    return added > 0 ? "accept" : "ignore";
  }

  #learn(items: readonly Uint8Array[], from: string): Promise<{ refused: string[]; added: number }> {
    return this.#writes.run(async () => {
      const refused: string[] = [];
      const news: SignedLabels[] = [];
      for (const [index, item] of items.entries()) {
        if ((index + 1) % VERIFIED_AT_ONCE === 0) await nextTurn();
        const signed = decodeLabels(item);
        if (signed === undefined) refused.push("malformed");
        else if (!this.#isWanted(signed, from)) continue;
        else if (isGenuine(signed)) news.push(signed);
        else refused.push("forged");
      }
      for (const kind of new Set(refused)) this.#offences.note(from, kind);
      // One message may have several records on a subject. The last one that is stored counts.
      if (news.length > 0) await this.#store(news.sort((a, b) => a.record.seq - b.record.seq));
      return { refused, added: news.length };
    });
  }

  #isWanted({ record, subject, bytes }: SignedLabels, from: string): boolean {
    const { membership, isObsolete } = this.#deps;
    const { host, seq } = record;
    const known = this.#subjects.get(subject)?.get(host);
    if (!membership.isMember(host) || seq <= (known?.record.seq ?? -1)) return false;
    if (!("domain" in record)) return true;
    const grownBytes = bytes.length - (known?.bytes.length ?? 0);
    if (grownBytes > 0 && (this.#bytesByHost.get(host) ?? 0) + grownBytes > HOST_BYTES_MAX) return false;
    return from === host || !isObsolete(record);
  }

  async #store(records: readonly SignedLabels[]): Promise<void> {
    const { metadata, onChange } = this.#deps;
    const stored = records.map(({ subject, record, bytes }) => ({
      subject,
      host: record.host,
      signed: Buffer.from(bytes).toString("base64"),
    }));
    await metadata.labels.put(stored, { sync: true });
    for (const signed of records) this.#keep(signed);
    for (const { record } of records) onChange(record);
  }

  #keep(signed: SignedLabels): void {
    const { subject, record, id, bytes } = signed;
    const known = this.#subjects.get(subject)?.get(record.host);
    if (known !== undefined) this.#drop(known);
    this.#subjects.set(subject, (this.#subjects.get(subject) ?? new Map()).set(record.host, signed));
    this.#byId.set(id, signed);
    this.#count(record.host, bytes.length);
  }

  #drop({ subject, record, id, bytes }: SignedLabels): void {
    const authors = this.#subjects.get(subject)!;
    authors.delete(record.host);
    if (authors.size === 0) this.#subjects.delete(subject);
    this.#byId.delete(id);
    this.#count(record.host, -bytes.length);
  }

  #count(host: string, bytes: number): void {
    this.#bytesByHost.set(host, (this.#bytesByHost.get(host) ?? 0) + bytes);
    this.#ids = undefined;
  }

  async #with(host: string, work: (connection: Connection) => Promise<void>): Promise<void> {
    const { self, links } = this.#deps;
    if (host === self) return;
    const signal = AbortSignal.timeout(ANSWER_MS);
    await untilAborted(links.connect(host, LABELS_PROTOCOL, signal).then(work), signal).catch(
      (error: unknown) => this.#failed(host, error),
    );
  }

  /** The next comparison makes up for a failed exchange. */
  #failed(peer: string, error: unknown): void {
    this.#deps.log.debug("labels were not exchanged", { peer, reason: messageOf(error) });
  }
}
