/**
 * Stores each member's newest network record, in memory and on disk, and exchanges the records with other members. A
 * host that knows no network sends nothing.
 */

import { mkdir } from "node:fs/promises";
import { dirname } from "node:path";
import { isDeepStrictEqual } from "node:util";
import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { type HostRecord, NETWORKS_PROTOCOL, networksIn } from "../../../protocol/networks/records.ts";
import { untilAborted } from "../../../storage/queues.ts";
import { JsonFile } from "../../system/json-file.ts";
import type { Log } from "../../system/log.ts";
import type { HostSigner } from "../../transport/host-signer.ts";
import type { KeyedNetwork } from "../../transport/key-ring.ts";
import type { Connection } from "../../transport/network.ts";
import { Exchange } from "../cluster/exchange.ts";
import { RECORD_SIZE_MAX } from "../cluster/signed-json.ts";
import type { HostMembership } from "../membership/host-membership.ts";
import type { Links } from "../peers/links.ts";
import { OffenceLog } from "../peers/offence-log.ts";
import { fitted, readRecord, type SignedRecord, signRecord } from "./signed-record.ts";

export type NetworkRecordsDeps = {
  self: string;
  file: string;
  sign: HostSigner;
  network: KeyedNetwork;
  links: Pick<Links, "connect">;
  membership: Pick<HostMembership, "isMember" | "active">;
  log: Log;
  /** Called when another host's record has changed. The sender waits until this resolves. */
  onNews(): Promise<void>;
};

/** The contents of the network record that this host publishes. */
export type OwnRecord = Pick<HostRecord, "parts" | "removed">;

const FORMAT = "sojourn-networks-v1";
const RecordsFile = z.object({ format: z.literal(FORMAT), records: z.array(z.base64()) });

const COMPARE_EVERY_MS = 30_000;
const ANSWER_MS = 10_000;

export class NetworkRecords {
  readonly #deps: NetworkRecordsDeps;
  readonly #records = new Map<string, SignedRecord>();
  readonly #exchange: Exchange;
  readonly #offences: OffenceLog;
  readonly #file: JsonFile<z.infer<typeof RecordsFile>>;
  /** Resolves when this host has applied the newest records. One that was not stored is fetched again after a restart. */
  #followed: Promise<unknown> | undefined;
  #isLost = false;
  #timer: NodeJS.Timeout | undefined;

  constructor(deps: NetworkRecordsDeps) {
    this.#deps = deps;
    this.#file = new JsonFile(deps.file, {
      schema: RecordsFile,
      empty: { format: FORMAT, records: [] },
      onDamage: (error) => this.#lose(error),
    });
    this.#offences = new OffenceLog(deps.log, "networks");
    const set = {
      ids: () => this.#ofMembers().map(({ id }) => id),
      get: (wanted: string) => this.#ofMembers().find(({ id }) => id === wanted)?.bytes,
    };
    this.#exchange = new Exchange(
      { protocol: NETWORKS_PROTOCOL, set: () => set, learn: (items, from) => this.#learn(items, from) },
      deps.log,
    );
  }

  /** Reads the stored records, and registers the handler of other hosts' messages. Call it before the network starts. */
  async serve(): Promise<void> {
    const { network, membership } = this.#deps;
    this.#load();
    await this.#exchange.serve(network);
    // Compare records on inbound connections too: a peer that knows no network yet will not start a comparison.
    network.onConnection((connection) => {
      if (membership.isMember(connection.peer) && this.#knowsAny()) void this.#compareOn(connection);
    });
    this.#timer = setInterval(() => {
      const hosts = this.#knowsAny() ? membership.active() : [];
      if (hosts.length > 0) void this.compareWith(hosts[Math.floor(Math.random() * hosts.length)]!);
    }, COMPARE_EVERY_MS).unref();
  }

  async stop(): Promise<void> {
    clearInterval(this.#timer);
    await this.#file.idle();
  }

  /** Returns the cluster's networks. With `own`: as they would be if this host published that record. */
  view(own = this.own()): ReturnType<typeof networksIn> {
    const { self } = this.#deps;
    const others = this.#ofMembers().flatMap(({ record }) => (record.host === self ? [] : [record]));
    return networksIn([...others, { host: self, seq: 0, ...own }], self);
  }

  /** True if the stored records could not be read, until this host has got a record again. */
  get isLost(): boolean {
    return this.#isLost && this.#records.size === 0;
  }

  own(): OwnRecord {
    const { parts = [], removed = [] } = this.#records.get(this.#deps.self)?.record ?? {};
    return { parts, removed };
  }

  /** Returns the hosts whose newest record still has the network. */
  hostsIn(network: string): string[] {
    const records = this.#ofMembers().map(({ record }) => record);
    return records.filter(({ parts }) => parts.some(({ id }) => id === network)).map(({ host }) => host);
  }

  /** Stores this host's new record, if it differs, and begins to send it to the other members. */
  async publish(own: OwnRecord): Promise<void> {
    if (isDeepStrictEqual(own, this.own())) return;
    const short = fitted(own);
    if (!isDeepStrictEqual(short, this.own())) await this.#sign(short);
  }

  /** Waits until the other host has applied this host's record, and then fetches that host's own. Never rejects. */
  async compareWith(host: string): Promise<void> {
    await this.#with(host, async (connection) => {
      const own = this.#records.get(this.#deps.self);
      if (own !== undefined) await this.#exchange.push(connection, [own.bytes]);
      await this.#exchange.run(connection);
    });
  }

  async #sign(own: OwnRecord, above = 0): Promise<void> {
    const { self, sign, membership } = this.#deps;
    const before = this.#records.get(self);
    const seq = Math.max(Date.now(), (before?.record.seq ?? 0) + 1, above + 1);
    const signed = signRecord({ host: self, seq, ...own }, sign);
    if (signed.bytes.length > RECORD_SIZE_MAX) throw new Error("this host's networks name too many hosts");
    this.#records.set(self, signed);
    await this.#store().catch((error: unknown) => {
      if (before === undefined) this.#records.delete(self);
      else this.#records.set(self, before);
      throw error;
    });
    for (const host of membership.active())
      void this.#with(host, (connection) => this.#exchange.push(connection, [signed.bytes]));
  }

  async #learn(items: readonly Uint8Array[], from: string): Promise<{ refused: string[] }> {
    const { self, membership, onNews } = this.#deps;
    const refused: string[] = [];
    let isNews = false;
    for (const item of items) {
      const signed = readRecord(item);
      if (typeof signed === "string") {
        this.#offences.note(from, signed);
        refused.push(signed);
        continue;
      }
      const { host, seq } = signed.record;
      if (!membership.isMember(host) || seq <= (this.#records.get(host)?.record.seq ?? -1)) continue;
      // This host's file has come from a backup. Publish its present state so that it replaces the newer record.
      if (host === self && this.#records.has(self)) await this.#sign(this.own(), seq);
      else this.#records.set(host, signed);
      isNews = true;
    }
    if (isNews) this.#followed = Promise.allSettled([this.#store(), onNews()]);
    // Also wait if the record has just come by another way.
    await this.#followed;
    return { refused };
  }

  #ofMembers(): SignedRecord[] {
    return [...this.#records.values()].filter(({ record }) => this.#deps.membership.isMember(record.host));
  }

  #knowsAny(): boolean {
    return this.view().networks.length > 0;
  }

  #compareOn(connection: Connection): Promise<void> {
    return this.#noting(connection.peer, this.#exchange.run(connection));
  }

  #with(host: string, work: (connection: Connection) => Promise<void>): Promise<void> {
    const signal = AbortSignal.timeout(ANSWER_MS);
    const done = this.#noting(host, this.#deps.links.connect(host, NETWORKS_PROTOCOL, signal).then(work));
    return untilAborted(done, signal).catch(() => undefined);
  }

  /** Notes how an exchange has ended. The next comparison makes up for one that has failed. */
  async #noting(host: string, exchange: Promise<void>): Promise<void> {
    try {
      await exchange;
    } catch (error) {
      this.#deps.log.debug("records of networks were not exchanged", {
        peer: host,
        reason: messageOf(error),
      });
    }
  }

  #load(): void {
    for (const text of this.#file.read().records) {
      const signed = readRecord(Buffer.from(text, "base64"));
      if (typeof signed === "string") {
        this.#lose(`a host's network record was refused: ${signed}`);
        return;
      }
      this.#records.set(signed.record.host, signed);
    }
  }

  #lose(error: unknown): void {
    const { file, log } = this.#deps;
    this.#isLost = true;
    this.#records.clear();
    log.error("the stored network settings cannot be read; they are fetched from the other hosts", {
      file,
      reason: error instanceof z.ZodError ? "the file is not a list of network records" : messageOf(error),
      remedy: "if this is the only host, create the networks again with `sojourn network create`",
    });
  }

  #store(): Promise<void> {
    const { file } = this.#deps;
    return this.#file.change(async ({ format }) => {
      const records = this.#ofMembers().map(({ bytes }) => Buffer.from(bytes).toString("base64"));
      await mkdir(dirname(file), { recursive: true, mode: 0o700 });
      return { format, records };
    });
  }
}
