/** Keeps each member's newest maintenance record. A record is durable before any caller can see it. */

import { isDeepStrictEqual } from "node:util";
import type { HostRecord } from "../../../protocol/maintain/records.ts";
import { isFinished, type Records } from "../../../protocol/maintain/runs.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { Signed } from "../cluster/signed-json.ts";

export type StoredRecord = Signed<HostRecord>;

export type RecordStoreDeps = {
  self: string;
  /** The members that have not left, including this host. */
  members(): readonly string[];
  sign(record: HostRecord): StoredRecord;
  save(records: readonly StoredRecord[]): Promise<void>;
  /** Called after each change. `own`: this host's record, if that has changed. */
  onChange(own: StoredRecord | undefined): void;
};

export class RecordStore {
  readonly #deps: RecordStoreDeps;
  readonly #writes = new SerialQueue();
  #stored: ReadonlyMap<string, StoredRecord>;

  constructor(deps: RecordStoreDeps, loaded: readonly StoredRecord[]) {
    this.#deps = deps;
    this.#stored = new Map(loaded.map((stored) => [stored.record.host, stored]));
  }

  get records(): Records {
    return new Map(this.#deps.members().map((host) => [host, this.of(host)]));
  }

  get own(): HostRecord {
    return this.of(this.#deps.self);
  }

  of(host: string): HostRecord {
    return this.#stored.get(host)?.record ?? { host, seq: 0, ended: [] };
  }

  /** Returns the signed records of these hosts; by default of all members. */
  signed(hosts: readonly string[] = this.#deps.members()): StoredRecord[] {
    return hosts.flatMap((host) => this.#stored.get(host) ?? []);
  }

  /** Publishes the fields that `edit` returns, after all earlier changes. */
  change(edit: (own: HostRecord) => Partial<HostRecord>): Promise<void> {
    return this.#writes.run(async () => {
      const { own } = this;
      // The detour through JSON drops the fields that are undefined.
      const next: HostRecord = JSON.parse(JSON.stringify({ ...own, ...edit(own) }));
      if (!isDeepStrictEqual(next, own)) await this.#store([this.#deps.sign({ ...next, seq: own.seq + 1 })]);
    });
  }

  /** Stores those of the verified records that are new. Rejects if they cannot be written. */
  learn(received: readonly StoredRecord[]): Promise<void> {
    const { self, members, sign } = this.#deps;
    return this.#writes.run(async () => {
      const present = new Set(members());
      const news = received
        .filter((each) => present.has(each.record.host) && this.#isNew(each))
        .toSorted((a, b) => a.record.seq - b.record.seq)
        .map((each) => (each.record.host === self ? sign(recovered(each.record)) : each));
      if (news.length > 0) await this.#store(news);
    });
  }

  idle(): Promise<void> {
    return this.#writes.idle();
  }

  #isNew({ record: { host, seq }, id }: StoredRecord): boolean {
    const known = this.#stored.get(host);
    if (known === undefined || seq > known.record.seq) return true;
    return host === this.#deps.self && seq === known.record.seq && id !== known.id;
  }

  async #store(news: readonly StoredRecord[]): Promise<void> {
    const { self, save, onChange } = this.#deps;
    const next = new Map([...this.signed(), ...news].map((stored) => [stored.record.host, stored]));
    await save([...next.values()]);
    this.#stored = next;
    onChange(news.findLast(({ record }) => record.host === self));
  }
}

/**
 * Continues from a record that this host once signed and has lost, for example by a restore of its data folder. The
 * hook's files may be lost too, so an unfinished turn stops. It keeps its lock.
 */
function recovered({ offered: _offered, accepted: _accepted, ...record }: HostRecord): HostRecord {
  const { turn, seq } = record;
  const failure = { says: "its data folder was restored or damaged during the run" };
  return { ...record, seq: seq + 1, ...(turn && !isFinished(turn) && { turn: { ...turn, failure } }) };
}
