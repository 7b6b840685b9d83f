/**
 * Knows the labels and the maintenance state of each host, and the labels, rules and home of each VM. Changes those of
 * this host and its VMs. A host that gets a VM continues the record of a former owner (LABELS.md).
 */

import { isDeepStrictEqual } from "node:util";
import { messageOf } from "../../../protocol/errors.ts";
import {
  compareRevisions,
  type DomainLabelRecord,
  type DomainLabels,
  type Home,
  type HostLabels,
  hasLabels,
  homeAt,
  homesOf,
  inheritedRecord,
  type LabelRecord,
  labelObstacle,
  newestOf,
  RETURN_WITHIN_MS,
  withHomes,
} from "../../../protocol/labels.ts";
import { sourceOfArrival } from "../../../storage/metadata/arrival-source.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { KeyedLock } from "../../../storage/queues.ts";
import { LabelRecords, type LabelRecordsDeps } from "./label-records.ts";

export type ClusterLabelsDeps = Omit<LabelRecordsDeps, "isObsolete" | "onChange"> & {
  metadata: Pick<Metadata, "labels" | "domains" | "custody" | "journal" | "replicas">;
  wallMs(): number;
  /** Returns the VM's host by the placement records; undefined if no host has it. */
  ownerOf(domain: string): string | undefined;
};

type Edit<Value> = (value: Value) => Value;

type Departure = {
  isRunning?: boolean;
  /** The destination itself has asked for the VM. */
  isFetched?: boolean;
  /** Whether it is a host's turn in a rolling maintenance. */
  hasTurn?(host: string): boolean;
};

const PLAIN_HOST: HostLabels = { labels: {} };
const PLAIN_DOMAIN: DomainLabels = { labels: {}, requires: {} };
/** A younger record is never obsolete: the news of its VM's place may still be on its way. */
const KEPT_MS = 60 * 60_000;
const PRUNE_EVERY_MS = 10 * 60_000;

export class ClusterLabels {
  readonly #deps: ClusterLabelsDeps;
  readonly #records: LabelRecords;
  readonly #locks = new KeyedLock();
  /** For each group: the VMs that are or were in it. */
  readonly #groups = new Map<string, Set<string>>();
  #timer: NodeJS.Timeout | undefined;

  constructor(deps: ClusterLabelsDeps) {
    this.#deps = deps;
    this.#records = new LabelRecords({
      ...deps,
      isObsolete: (record) => this.#isObsolete(record),
      onChange: (record) => {
        this.#noteGroup(record);
        if ("domain" in record) void this.follow(record.domain);
      },
    });
  }

  /** Call it before the network starts. */
  async start(): Promise<void> {
    const { self, metadata } = this.#deps;
    await this.#records.serve();
    for (const { record } of this.#records.all()) this.#noteGroup(record);
    // The daemon may have ended between a VM's arrival and the record that follows it.
    for (const { id, owner } of await metadata.domains.list())
      if (owner === self && this.#about(id).some(({ host, ofDomain }) => host !== self || ofDomain.home))
        await this.follow(id);
    // Ignore the error: the next round tries again.
    this.#timer = setInterval(() => this.prune().catch(() => undefined), PRUNE_EVERY_MS).unref();
  }

  async stop(): Promise<void> {
    clearInterval(this.#timer);
    await this.#records.stop();
  }

  ofHost(host: string): HostLabels {
    const record = this.#records.get(host, host);
    return record !== undefined && "ofHost" in record ? record.ofHost : PLAIN_HOST;
  }

  isInMaintenance(host: string): boolean {
    return this.ofHost(host).maintenance !== undefined;
  }

  /**
   * Returns what a VM on the host `owner` has. If another host has the VM, and has published no record yet, any member's
   * record is shown.
   */
  ofDomain(domain: string, owner: string): DomainLabels {
    const isMine = owner === this.#deps.self;
    const record = this.#trusted(domain, owner) ?? (isMine ? undefined : newestOf(this.#about(domain)));
    return record === undefined ? PLAIN_DOMAIN : this.#withValidHome(record.ofDomain, owner);
  }

  /** Says why this host must not take over another host's VM; undefined if it may, or has the VM already. */
  obstacleHere(domain: string): string | undefined {
    const { self, ownerOf } = this.#deps;
    const owner = ownerOf(domain);
    const record = owner === undefined || owner === self ? undefined : this.#trusted(domain, owner);
    return record && labelObstacle(this.ofHost(self).labels, record.ofDomain.requires);
  }

  /** Says how bad a place a host is for a VM of this host after a failover: 0 if nothing speaks against it. */
  drawbackOf(domain: string, host: string): number {
    const { self, ownerOf } = this.#deps;
    const { requires, group = "" } = this.ofDomain(domain, self);
    const { labels, maintenance } = this.ofHost(host);
    const isTogether = [...(this.#groups.get(group) ?? [])].some(
      (other) => other !== domain && ownerOf(other) === host && this.ofDomain(other, host).group === group,
    );
    return (
      4 * Number(!hasLabels(labels, requires)) + 2 * Number(maintenance !== undefined) + Number(isTogether)
    );
  }

  changeHost(edit: Edit<HostLabels>): Promise<void> {
    const { self } = this.#deps;
    return this.#locks.run(self, async () => {
      const ofHost = edit(this.ofHost(self));
      if (!isDeepStrictEqual(ofHost, this.ofHost(self)))
        await this.#records.publish({ host: self, seq: this.#nextSeq(self), ofHost });
    });
  }

  /** Changes the record of a VM of this host. Returns false if the journal does not own the VM. */
  changeDomain(domain: string, edit: Edit<DomainLabels>): Promise<boolean> {
    const { self, metadata } = this.#deps;
    return this.#locks.run(domain, async () => {
      const vm = await metadata.domains.get(domain);
      if (vm?.owner !== self) return false;
      const { generation } = vm;
      const handovers = await this.#handoversOf(domain, generation);
      const last = inheritedRecord(this.#about(domain), { self, handovers });
      const inherited = last?.ofDomain ?? PLAIN_DOMAIN;
      // A host of 0.6.0 continues the record without its backup schedule.
      const backup = inheritedRecord(this.#about(domain).filter(hasBackup), { self, handovers })?.ofDomain
        .backup;
      const before = { ...inherited, ...(backup && { backup }) };
      // The right of return ends on arrival. In the same generation, the VM has yet to leave.
      const hasMoved = last !== undefined && last.revision.generation < generation;
      const ofDomain = edit(hasMoved ? withHomes(before, homesAfterArrival(before, self)) : before);
      const seq = this.#nextSeq(domain);
      // After a restore of the data folder, the journal may be older than the record.
      const next = { generation: Math.max(generation, last?.revision.generation ?? 0), atMs: seq };
      const revision = isDeepStrictEqual(ofDomain, inherited) ? last?.revision : next;
      const own = this.#trusted(domain, self);
      if (
        revision !== undefined &&
        !isDeepStrictEqual([revision, ofDomain.backup], [own?.revision, own?.ofDomain.backup])
      )
        await this.#records.publish({ host: self, seq, domain, revision, ofDomain });
      return true;
    });
  }

  /** Continues a former owner's record, if this host has got the VM. Never rejects. */
  async follow(domain: string): Promise<void> {
    if (this.#about(domain).length > 0) await this.#tryToChange(domain, (labels) => labels);
  }

  /**
   * Sends a VM's record ahead of its migration, with the homes that it has after the move. Never rejects: a full disk
   * must not keep a VM from leaving.
   */
  async sendAhead(domain: string, destination: string, departure: Departure = {}): Promise<void> {
    const { self } = this.#deps;
    if (!this.isInMaintenance(self) && this.#about(domain).length === 0) return;
    await this.#tryToChange(domain, (labels) =>
      withHomes(labels, this.#homesAfter(labels, destination, departure)),
    );
    await this.#records.tell(destination, domain);
  }

  #homesAfter(labels: DomainLabels, destination: string, departure: Departure): Home[] {
    const { self, wallMs } = this.#deps;
    const { isRunning, isFetched, hasTurn } = departure;
    const { labels: own, maintenance } = this.ofHost(self);
    // Undo what an earlier departure has written, because that has failed.
    const homes = withoutFirstAt(homesOf(labels), self)
      .filter((home) => this.#isValid(home))
      .map(({ endsAtArrival: _, ...home }): Home => home);
    const index = homes.findIndex(({ host }) => host === destination);
    // A VM that returns to its earlier home does not go back to the later one.
    if (index >= 0 && (maintenance?.run === undefined || isFetched))
      return homes.map((home, at) => (at < index ? { ...home, endsAtArrival: true } : home));
    if (maintenance === undefined) {
      const isAwaited = homes.some(({ host }) => this.isInMaintenance(host) || hasTurn?.(host));
      return isAwaited ? homes : homes.map((home) => ({ ...home, endsAtArrival: true }));
    }
    // A second drain keeps the first home. Only a rolling maintenance promises to bring every VM back.
    if (homes.length > 0 && maintenance.run === undefined) return homes;
    const home: Home = {
      host: self,
      untilMs: Math.floor(wallMs()) + RETURN_WITHIN_MS,
      lacked: Object.keys(labels.requires).filter((key) => own[key] !== labels.requires[key]),
      ...(isRunning && { wasRunning: true }),
    };
    return [home, ...homes.filter(({ host }) => host !== self)];
  }

  /** Returns this host's right to fetch one of its VMs, if the VM's present migration succeeds. */
  comingHome(domain: string): Home | undefined {
    const { self } = this.#deps;
    const record = this.#trusted(domain, self);
    return record && homeAt(record.ofDomain, self);
  }

  /** Notes whether a drain has shut down a VM that has a home. Never rejects. */
  noteDrained(domain: string, wasDrained: boolean): Promise<void> {
    const noted = ({ wasDrained: _, ...home }: Home): Home => ({
      ...home,
      ...(wasDrained && { wasDrained }),
    });
    return this.#tryToChange(domain, (labels) => withHomes(labels, homesOf(labels).map(noted)));
  }

  /**
   * Whether the VM's present host has ended this host's right of return. False if it only lacks the record, or has not
   * continued it yet.
   */
  isReleased(domain: string, owner: string): boolean {
    const { self } = this.#deps;
    const [own, ofOwner] = [self, owner].map((author) =>
      this.#about(domain).find(({ host }) => host === author),
    );
    if (ofOwner === undefined || homeAt(ofOwner.ofDomain, self) !== undefined) return false;
    return own === undefined || compareRevisions(ofOwner.revision, own.revision) > 0;
  }

  /** Sends this host's record about itself or a VM to all living members, because gossip may be lost. Never rejects. */
  async tellAll(subject: string): Promise<void> {
    await Promise.all(this.#deps.membership.active().map((host) => this.#records.tell(host, subject)));
  }

  /** Fetches the records that a host has and this one lacks. Never rejects. */
  compareWith(host: string): Promise<void> {
    return this.#records.compareWith(host);
  }

  /** Deletes the obsolete records. */
  async prune(): Promise<void> {
    const { self, metadata } = this.#deps;
    for (const signed of this.#records.all().filter(({ record }) => this.#isObsolete(record))) {
      // Another host may wrongly claim a VM of this one.
      const isMine =
        signed.record.host === self && (await metadata.domains.get(signed.subject))?.owner === self;
      if (!isMine) await this.#records.remove(signed);
    }
  }

  /** A record is obsolete if its subject is gone, or if the VM's present host has continued it. */
  #isObsolete(record: LabelRecord): boolean {
    const { membership, ownerOf, wallMs } = this.#deps;
    if (!("domain" in record)) return !membership.isMember(record.host);
    const owner = ownerOf(record.domain);
    if (owner === record.host || Math.abs(wallMs() - record.seq) < KEPT_MS) return false;
    if (owner === undefined) return true;
    const present = this.#about(record.domain).find(({ host }) => host === owner);
    if (present === undefined || (hasBackup(record) && !hasBackup(present))) return false;
    return compareRevisions(present.revision, record.revision) >= 0;
  }

  /** The last move is not in the ownership history yet, if the source went down right after it. */
  async #handoversOf(domain: string, generation: number): Promise<{ from: string; generation: number }[]> {
    const { self, metadata } = this.#deps;
    const known = (await metadata.custody.list(domain)).map(({ certificate }) => certificate);
    if (generation === 1 || known.at(-1)?.generation === generation) return known;
    const from = await sourceOfArrival(metadata, { self, domain, generation });
    return from === undefined ? known : [...known, { from, generation }];
  }

  #noteGroup(record: LabelRecord): void {
    if (!("domain" in record) || record.ofDomain.group === undefined) return;
    const { group } = record.ofDomain;
    this.#groups.set(group, (this.#groups.get(group) ?? new Set<string>()).add(record.domain));
  }

  async #tryToChange(domain: string, edit: Edit<DomainLabels>): Promise<void> {
    await this.changeDomain(domain, edit).catch((error: unknown) =>
      this.#deps.log.warn("a VM's labels and home could not be stored", { domain, reason: messageOf(error) }),
    );
  }

  #withValidHome(labels: DomainLabels, owner: string): DomainLabels {
    if (labels.home === undefined) return labels;
    return withHomes(
      labels,
      homesOf(labels).filter((home) => home.host !== owner && this.#isValid(home)),
    );
  }

  #isValid({ host, untilMs }: Home): boolean {
    const { self, membership, wallMs } = this.#deps;
    return untilMs > wallMs() && (host === self || membership.isMember(host));
  }

  /** Returns the newer one of the owner's record and this host's own. */
  #trusted(domain: string, owner: string): DomainLabelRecord | undefined {
    return newestOf(this.#about(domain).filter(({ host }) => host === owner || host === this.#deps.self));
  }

  #about(domain: string): DomainLabelRecord[] {
    return this.#records.about(domain).filter((record) => "domain" in record);
  }

  #nextSeq(subject: string): number {
    const { self, wallMs } = this.#deps;
    return Math.max(Math.floor(wallMs()), (this.#records.get(subject, self)?.seq ?? 0) + 1);
  }
}

function hasBackup({ ofDomain }: DomainLabelRecord): boolean {
  return ofDomain.backup !== undefined;
}

function homesAfterArrival(labels: DomainLabels, host: string): Home[] {
  return withoutFirstAt(
    homesOf(labels).filter(({ endsAtArrival }) => !endsAtArrival),
    host,
  );
}

/** An earlier home stays while it only stands in for a rolling maintenance. */
function withoutFirstAt(homes: Home[], host: string): Home[] {
  return homes[0]?.host === host ? homes.slice(1) : homes;
}
