/**
 * Where the cluster's VMs are, as this host knows it. This host signs records about its own VMs and gossips them when
 * they change. It checks other hosts' records before gossip forwards them, and regular comparisons (digests) find what
 * gossip lost. The records are kept in the metadata, so a restarted host can answer at once.
 */

import {
  contradiction,
  dateOfPlacement,
  decodePlacement,
  joinPlacement,
  type Placement,
  placementBytes,
} from "../../../protocol/placement.ts";
import {
  encodePlacementMessage,
  PLACEMENT_PROTOCOL,
  type PlacementMessage,
  recordMessages,
  summaryOf,
} from "../../../protocol/placement-messages.ts";
import { FUTURE_MAX_MS, PlacementTable, type Verdict } from "../../../protocol/placement-table.ts";
import type { Metadata } from "../../../storage/metadata/metadata.ts";
import { SerialQueue } from "../../../storage/queues.ts";
import type { HostSigner, HostVerifier } from "../../transport/host-signer.ts";
import type { KeyedNetwork } from "../../transport/key-ring.ts";
import type { ControlDeps } from "../deps.ts";
import type { GossipClock } from "../membership/cluster-clock.ts";
import type { HostMembership } from "../membership/host-membership.ts";
import type { Links } from "../peers/links.ts";
import { OffenceLog } from "../peers/offence-log.ts";
import { PeerChannels } from "../peers/peer-channels.ts";
import { Disputes } from "./disputes.ts";
import { decodeFrom, PlacementNews } from "./news.ts";
import { NewsBudget } from "./news-budget.ts";
import {
  differsOnlyInAges,
  isSameWord,
  lackingBlocks,
  lostPlacement,
  ownPlacement,
  type Word,
} from "./own-placement.ts";
import { allOwnRecords, type MeasureReplicas, type OwnRecords, ownRecords } from "./own-records.ts";
import { StoredPlacements } from "./stored-placements.ts";
import { StrandedPlacements } from "./stranded.ts";
import { Unlisted } from "./unlisted.ts";

export type HostPlacementsDeps = ControlDeps<"self" | "hostName" | "log"> & {
  metadata: Pick<Metadata, "placements" | "domains" | "vbds" | "replicas" | "replications" | "custody"> & {
    /** Set if the database was ever repaired. */
    readonly repaired?: string | undefined;
  };
  membership: Pick<HostMembership, "active" | "isMember" | "isTwice" | "onChange">;
  network: KeyedNetwork;
  links: Links;
  clock: GossipClock;
  sign: HostSigner;
  verify: HostVerifier;
};

export type HostPlacementsOptions = { exchangeEveryMs: number; openTimeoutMs: number };

/**
 * The records of all hosts that say they have one VM. `claim` is the record with the highest generation, a number that
 * grows with each move. `others` has the rest of the records, and is normally empty.
 */
export type DomainView = { claim: Placement; others: readonly Placement[] };

/**
 * Minimum time between two full answers to the same host. Without this limit, a host could cause much work with short
 * requests.
 */
const ANSWER_EVERY_MS = 1_000;

export class HostPlacements {
  readonly unlisted: Unlisted;
  readonly #deps: HostPlacementsDeps;
  readonly #options: HostPlacementsOptions;
  readonly #table: PlacementTable;
  readonly #stranded = new StrandedPlacements();
  readonly #channels: PeerChannels;
  readonly #offences: OffenceLog;
  readonly #budget = new NewsBudget();
  readonly #news: PlacementNews;
  readonly #listeners = new Set<(domain: string) => void>();
  readonly #answeredAtMs = new Map<string, number>();
  readonly #disputes: Disputes;
  readonly #stored: StoredPlacements;
  /** This host's own records that other hosts sent back with a future date, because this host's clock was set back. */
  readonly #early = new Map<string, Placement>();
  /** VMs of this host that its journal may have lost: other hosts have sent their records back, or it was repaired. */
  readonly #returned = new Set<string>();
  /** This host's VMs that are not published, because its share of the table is full. */
  readonly #overflow = new Set<string>();
  /** The result of `views`, until a record changes. */
  #views: readonly DomainView[] | undefined;
  #answered: (host: string) => void = () => {};
  #exchange: NodeJS.Timeout | undefined;
  #lastSeq = 0;
  readonly #queue = new SerialQueue();
  #isStopped = false;
  #measure: MeasureReplicas = async () => [];

  constructor(deps: HostPlacementsDeps, options: HostPlacementsOptions) {
    const { self, membership, network, links, log, verify } = deps;
    this.#deps = deps;
    this.#options = options;
    this.#stored = new StoredPlacements(deps);
    this.#table = new PlacementTable({
      isMember: (host) => membership.isMember(host),
      verify: (host, octets, signature) => verify(host, octets, signature),
    });
    this.unlisted = new Unlisted(this.#table, () => deps.clock.nowMs());
    membership.onChange(({ host }) => this.unlisted.changed(host));
    this.#disputes = new Disputes({
      ...deps,
      claims: (domain) => this.#table.claims(domain),
      afterUpdates: (work) => this.#queue.run(work),
      renew: (domain) => this.#update(domain, { isRenewed: true }),
    });
    this.#offences = new OffenceLog(log, "placement");
    this.#news = new PlacementNews({
      gossip: network.gossip,
      membership,
      offences: this.#offences,
      budget: this.#budget,
      judge: (author, bytes, by) => this.#judge(author, bytes, by),
    });
    this.#channels = new PeerChannels(
      { network, links, log },
      {
        protocol: PLACEMENT_PROTOCOL,
        isMember: (host) => host !== self && membership.isMember(host),
        onFrame: (host, frame) => this.#receive(host, frame),
        onOpen: () => {},
        onLost: () => {},
        openTimeoutMs: options.openTimeoutMs,
        framesPerSecondMax: 500,
        queueFramesMax: 256,
        queueSizeMax: 8 << 20,
      },
    );
  }

  /** Registers the handlers of other hosts' records. Call it before the network starts. */
  async serve(): Promise<void> {
    const { network, membership } = this.#deps;
    await this.#channels.serve();
    this.#news.serve();
    // Let only the host that dialled start the comparison of records: once for each connection is enough.
    network.onConnection(({ peer, direction }) => {
      if (direction === "outbound" && membership.isMember(peer)) this.compareWith(peer);
    });
  }

  /** Loads the stored records, and publishes where this host's VMs are. */
  async start(): Promise<void> {
    await this.#load();
    await this.updateAll();
    this.#armExchange();
  }

  async stop(): Promise<void> {
    this.#isStopped = true;
    this.#news.stop();
    clearTimeout(this.#exchange);
    this.#disputes.stop();
    await this.#queue.idle();
    this.#channels.stop();
    await this.#stored.idle();
  }

  /** Returns the records of all VMs that some host says it has. */
  views(): readonly DomainView[] {
    this.#views ??= this.#viewsOf([...this.#table.domains(), ...this.#stranded.domains()]);
    return this.#views;
  }

  /** Returns the VMs with this name. VMs of different hosts may have the same name. */
  named(name: string): DomainView[] {
    const candidates = this.#viewsOf([...this.#table.named(name), ...this.#stranded.domains()]);
    return candidates.filter(({ claim }) => claim.name === name);
  }

  #viewsOf(domains: readonly string[]): DomainView[] {
    return [...new Set(domains)].map((domain) => this.view(domain)).filter((view) => view !== undefined);
  }

  view(domain: string): DomainView | undefined {
    const [claim = this.#stranded.get(domain), ...others] = this.#table.claims(domain);
    return claim === undefined || claim.state === "gone" ? undefined : { claim, others };
  }

  /** Returns the generation in which the VM was removed; 0 if it was not. That record hides claims up to this one. */
  removedIn(domain: string): number {
    const [claim] = this.#table.claims(domain);
    return claim?.state === "gone" ? claim.generation : 0;
  }

  /** Returns this host's own placement record for the VM, if its generation is above `generation`. */
  laterStay(domain: string, generation: number): Placement | undefined {
    const said = [this.#table.claimOf(domain, this.#deps.self), this.#early.get(domain)];
    return said.find((record) => record !== undefined && record.generation > generation);
  }

  /** Returns the placement records of VMs that are this VM under another id, as the result of a restore. */
  relativesOf(domain: string): Placement[] {
    return this.#table
      .ofLineage(domain)
      .filter((id) => id !== domain)
      .flatMap((id) => this.view(id)?.claim ?? []);
  }

  /**
   * Publishes a lost VM as gone, which frees its name. The VM either belonged to a former member, or was published by
   * this host but is no longer owned in its journal.
   */
  giveUp(domain: string): void {
    const { self: host, hostName } = this.#deps;
    const own = this.#table.claimOf(domain, host);
    const name = (own ?? this.#stranded.get(domain))?.name;
    if (name === undefined) return;
    const nothing = { state: "gone", memoryBytes: 0, vbds: [], replicas: [] } as const;
    // Use the lowest possible generation, so that any later adoption outranks this record.
    this.#publish({ domain, name, host, hostName, generation: own?.generation ?? 1, ...nothing });
  }

  /** Finds a VM by id or name. */
  find(query: string): DomainView | undefined {
    return this.view(query) ?? this.named(query)[0];
  }

  /** Returns a digest of all placement records. Hosts with the same records have the same digest. */
  summary(): string {
    return summaryOf(this.#table.digest())
      .map((half) => half.toString(16).padStart(8, "0"))
      .join("");
  }

  /** Calls `listener` with a VM when its records change. Returns a function that removes the listener. */
  onChange(listener: (domain: string) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /** Sets the function that measures how far replicas are behind; records contain that from now on. */
  measureWith(measure: MeasureReplicas): void {
    this.#measure = measure;
  }

  /**
   * Removes a former member's records. But if no other host claims one of its VMs, keeps the member's last record of
   * that VM, so that users can find out where the VM was.
   */
  forget(host: string): void {
    this.#channels.drop(host);
    const claims = this.#table.ofHost(host);
    this.#table.forget(host);
    for (const claim of claims) {
      const isLost = claim.state !== "gone" && this.#table.claims(claim.domain).length === 0;
      if (isLost) this.#stranded.add(claim);
      else this.#stored.remove(claim);
      this.#tellListeners(claim.domain);
    }
    this.#dropReplaced(this.#table.domains());
  }

  /** Forgets former members' VMs that a restore has replaced with one of the VMs in `claimed`. */
  #dropReplaced(claimed: Iterable<string>): void {
    const existing = [...claimed].filter((domain) => this.view(domain) !== undefined);
    for (const claim of this.#stranded.takeReplaced(existing)) {
      this.#stored.remove(claim);
      this.#tellListeners(claim.domain);
    }
  }

  async updateAll(): Promise<void> {
    const known = [...this.#table.all()].map(({ placement }) => placement);
    const mine = known.filter(({ host }) => host === this.#deps.self).map(({ domain }) => domain);
    // `lostPlacement` may have published these as crashed before the restart, so do not publish them as gone now.
    for (const { domain, state } of known) if (state === "crashed") this.#returned.add(domain);
    // A repair may have lost a VM's record, but kept its placement. That VM was not removed.
    if (this.#deps.metadata.repaired !== undefined) for (const domain of mine) this.#returned.add(domain);
    await this.#queue.run(async () => {
      const own = await allOwnRecords(this.#deps.metadata);
      for (const domain of new Set([...mine, ...own.ids]))
        await this.#update(domain, { read: own.of(domain) });
    });
  }

  /**
   * Measures regularly how many writes the replicas (copies on other hosts) lack. This number changes with every write
   * of a guest, and no event reports that. Leaves out VMs that several hosts claim, because their records are renewed
   * by a timer of their own.
   */
  async #measureAgain(): Promise<void> {
    const { self } = this.#deps;
    const mine = this.#table.ofHost(self).filter(({ replicas, domain, state }) => {
      // Measure only running VMs: the others write nothing.
      return state === "running" && replicas.length > 0 && !this.#disputes.has(domain);
    });
    for (const { domain } of mine) await this.update(domain);
  }

  /** Publishes VMs that found no room in the table earlier, as far as there is room now. */
  async #publishOverflow(): Promise<void> {
    for (const domain of this.#overflow) {
      if (this.#table.shareOf(this.#deps.self).isFull) return;
      this.#overflow.delete(domain);
      await this.update(domain);
    }
  }

  /**
   * Publishes this host's record of the VM, if the VM is here and the record has changed. Updates run one at a time,
   * because each record needs its own number.
   */
  update(domain: string): Promise<void> {
    return this.#queue.run(() => this.#update(domain));
  }

  /** Compares this host's records with those of `host`. If they differ, the two hosts exchange what is missing. */
  compareWith(host: string): void {
    this.#send(host, { type: "summary", summary: summaryOf(this.#table.digest()) });
  }

  /** Asks a host for the records that this one lacks. `onAnswer` is called when all of them have arrived. */
  ask(host: string): void {
    this.#send(host, { type: "digest", wantsAnswer: true, hosts: this.#table.digest() });
  }

  onAnswer(listener: (host: string) => void): void {
    this.#answered = listener;
  }

  /** `isRenewed`: publishes the record even if it is unchanged. `read`: what the journal has on the VM, if known. */
  async #update(
    domain: string,
    { isRenewed = false, read }: { isRenewed?: boolean; read?: OwnRecords } = {},
  ): Promise<void> {
    if (this.#isStopped) return;
    const { metadata, membership, self, hostName, clock } = this.#deps;
    if (this.#lastSeq > clock.wallMs() + FUTURE_MAX_MS) this.#sweep();
    const known = this.#table.claimOf(domain, self);
    const { record, replicas } = read ?? (await ownRecords(metadata, domain));
    if (record !== undefined) this.#returned.delete(domain);
    // A second machine with this host's key may have the VM. Leave it to that machine to publish the record.
    else if (membership.isTwice(self)) return;
    const lost = lostPlacement(record, { known, self, isReturned: this.#returned.has(domain) });
    if (lost !== undefined) return isSameWord(lost, known!) ? undefined : this.#publish(lost);
    // According to this host's journal, the VM belongs to another host now. That host publishes where the VM is, so
    // this host only withdraws its dispute of that host's claim, if it has published one.
    if (record !== undefined && record.owner !== self) return this.#giveIn(known);
    if (record === undefined && (known === undefined || known.state === "gone")) return;
    const rival = this.#rivalOf(domain, record?.generation);
    const generations = [...new Set(replicas.map(({ generation }) => generation))];
    const isOff = record === undefined || record.state === "stopped" || record.state === "crashed";
    // While the VM is off, this host does not count what its copies lack.
    const dirtyBlocks = await lackingBlocks(isOff ? [] : generations, (all) => this.#measure(domain, all));
    const said = ownPlacement({ self, hostName, record, replicas, dirtyBlocks, known, rival });
    if (said === undefined) return;
    if (known === undefined && this.#table.shareOf(self).isFull) return void this.#overflow.add(domain);
    if (!isRenewed && known !== undefined && isSameWord(said, known)) return;
    this.#publish(said, { isOnlyAges: !isRenewed && known !== undefined && differsOnlyInAges(said, known) });
  }

  /**
   * Withdraws this host's dispute of the new owner's claim, so that other hosts stop showing a conflict. Call this once
   * the journal has given the VM up.
   */
  #giveIn(known: Placement | undefined): void {
    if (known?.disputes === undefined) return;
    const { disputes: _, ...said } = known;
    this.#publish(said);
  }

  #publish(said: Word, { isOnlyAges = false } = {}): void {
    const { log, self, clock } = this.#deps;
    const timeMs = Math.floor(clock.wallMs());
    this.#lastSeq = Math.max(this.#lastSeq + 1, timeMs);
    const placement = { ...said, seq: this.#lastSeq, timeMs };
    const wrong = contradiction(placement);
    if (wrong !== undefined) {
      log.error("this host's record of a VM's location is inconsistent, and is not published", {
        domain: placement.domain,
        reason: wrong,
      });
      return;
    }
    const octets = placementBytes(placement);
    const signed = joinPlacement(placement, { octets, signature: this.#deps.sign(octets) });
    const { kind } = this.#judge(self, signed.octets, { broughtBy: self });
    if (kind === "news") this.#news.tell(signed, { isOnlyAges });
  }

  /**
   * Finds another host that says it owns a VM of this host, under a higher generation (a number that grows with each
   * move). Returns that host's record; undefined if there is none.
   */
  #rivalOf(domain: string, generation: number | undefined): Placement | undefined {
    if (generation === undefined || !this.#disputes.has(domain)) return undefined;
    const { self } = this.#deps;
    return this.#table.claims(domain).find((claim) => claim.host !== self && claim.generation > generation);
  }

  #receive(from: string, frame: Uint8Array): void {
    const message = decodeFrom(from, { octets: frame, offences: this.#offences });
    if (message === undefined) throw new Error("the other host sent an invalid message about VM locations");
    switch (message.type) {
      case "records":
        for (const record of message.records) {
          const verdict = this.#judge(from, record, { broughtBy: from });
          if (verdict.kind !== "refused" || verdict.offence.by !== from) continue;
          if (this.#budget.offended(from))
            throw new Error("the other host sent too many invalid records of VM locations");
        }
        return;
      case "summary": {
        const ours = this.#table.digest();
        const [high, low] = summaryOf(ours);
        if (message.summary[0] === high && message.summary[1] === low) return;
        this.#send(from, { type: "digest", wantsAnswer: true, hosts: ours });
        return;
      }
      case "digest":
        if (!message.wantsAnswer) this.#answered(from);
        if (!this.#mayAnswer(from)) return;
        for (const each of recordMessages(this.#table.lackedBy(message.hosts))) this.#send(from, each);
        if (!message.wantsAnswer) return;
        this.#send(from, { type: "digest", wantsAnswer: false, hosts: this.#table.digest() });
        return;
    }
  }

  #judge(from: string, bytes: Uint8Array, { broughtBy }: { broughtBy: string }): Verdict {
    const { clock } = this.#deps;
    clock.heard?.(() => dateOfPlacement(bytes));
    const verdict = this.#table.offer(bytes, { from, nowMs: clock.wallMs() });
    if (verdict.kind === "refused" || (verdict.kind === "news" && verdict.offence !== undefined)) {
      const { by, kind, reason } = (verdict as { offence: NonNullable<typeof verdict.offence> }).offence;
      this.#offences.note(by, kind, { reason, broughtBy });
      if (kind === "future-dated") {
        const { placement } = decodePlacement(bytes);
        if (by === this.#deps.self) this.#early.set(placement.domain, placement);
        else clock.refused?.(by, Math.max(placement.seq, placement.timeMs));
        if (by === this.#deps.self) this.#tellListeners(placement.domain);
      }
    }
    if (verdict.kind !== "news") return verdict;
    const { signed, dropped } = verdict;
    const { placement } = signed;
    this.#stored.keep(signed, from);
    for (const claim of dropped) this.#stored.remove(claim);
    for (const { host } of placement.state === "gone" ? [placement] : dropped) this.unlisted.changed(host);
    const stranded = this.#stranded.take(placement.domain);
    if (stranded !== undefined && stranded.host !== placement.host) this.#stored.remove(stranded);
    this.#dropReplaced([placement.domain]);
    // If a second machine has that host's key, the VM may be gone on one of the two only.
    const isTwice = this.#deps.membership.isTwice(placement.host);
    if (placement.state === "gone" && !isTwice) this.#stored.bury(placement);
    else if (this.#table.claims(placement.domain).length === 1) this.#stored.rename(placement);
    this.#watchForRivals(placement, broughtBy);
    this.#tellListeners(placement.domain);
    return verdict;
  }

  #watchForRivals(placement: Placement, broughtBy: string): void {
    const { self, log } = this.#deps;
    const { domain, generation } = placement;
    const [top, ...others] = this.#table.claims(domain);
    if (top !== undefined && others.length > 0) {
      const hosts = [top, ...others].map(({ host }) => host);
      log.error("several hosts claim one VM", {
        domain,
        name: top.name,
        generation: top.generation,
        hosts,
      });
    }
    if (placement.host === self) {
      // Another host has sent back an old record of this host. Either this host has lost data since it published the
      // record, or the dispute in the record is settled. Publish the present state to replace the record.
      if (broughtBy !== self || placement.disputes !== undefined) {
        if (broughtBy !== self) this.#returned.add(domain);
        this.#lastSeq = Math.max(this.#lastSeq, placement.seq);
        void this.update(domain).catch((error: unknown) => log.error("placement", { domain, error }));
      }
      return;
    }
    this.#disputes.claimed(domain, generation);
  }

  #send(host: string, message: PlacementMessage): void {
    this.#channels.send(host, encodePlacementMessage(message));
  }

  #mayAnswer(host: string): boolean {
    const now = this.#deps.clock.nowMs();
    if (now - (this.#answeredAtMs.get(host) ?? Number.NEGATIVE_INFINITY) < ANSWER_EVERY_MS) return false;
    this.#answeredAtMs.set(host, now);
    return true;
  }

  #armExchange(): void {
    const { exchangeEveryMs } = this.#options;
    this.#exchange = setTimeout(
      () => {
        const active = this.#deps.membership.active();
        const host = active[Math.floor(Math.random() * active.length)];
        if (host !== undefined) this.compareWith(host);
        Promise.all([this.#measureAgain(), this.#publishOverflow()]).catch((error: unknown) =>
          this.#deps.log.error("placement", { error }),
        );
        this.#sweep();
        this.#armExchange();
      },
      exchangeEveryMs * (0.75 + Math.random() / 4),
    );
  }

  /**
   * Drops records whose time is in the future. If this host signed them, its clock was ahead at that time. Other
   * hosts refuse such records, so this host publishes new ones.
   */
  #sweep(): void {
    const { self, clock, log } = this.#deps;
    const nowMs = clock.wallMs();
    const dropped = [...this.#table.sweep(nowMs), ...this.#stranded.sweep(nowMs)];
    for (const claim of dropped) {
      this.#stored.remove(claim);
      this.#tellListeners(claim.domain);
    }
    if (this.#lastSeq <= nowMs + FUTURE_MAX_MS) return;
    log.warn("the clock was set back: this host announces its VMs again", {
      byMs: this.#lastSeq - nowMs,
    });
    this.#lastSeq = 0;
    for (const { domain, host } of dropped) {
      if (host === self)
        this.update(domain).catch((error: unknown) => log.error("placement", { domain, error }));
    }
  }

  async #load(): Promise<void> {
    const { metadata, self, clock, log } = this.#deps;
    let lost = 0;
    const strangers: Placement[] = [];
    for (const { signed } of await metadata.placements.list()) {
      const bytes = signed === undefined ? undefined : Buffer.from(signed, "base64");
      if (bytes !== undefined) clock.heard?.(() => dateOfPlacement(bytes));
      // The signature was checked before the record was stored, and the database has checksums.
      const verdict =
        bytes && this.#table.offer(bytes, { from: self, nowMs: clock.wallMs(), isVerified: true });
      if (verdict?.kind === "refused" && verdict.offence.kind === "stranger") {
        strangers.push(decodePlacement(bytes!).placement);
      } else if (verdict?.kind !== "news") lost += 1;
      else if (verdict.signed.placement.host === self) {
        this.#lastSeq = Math.max(this.#lastSeq, verdict.signed.placement.seq);
      }
    }
    // These records come from hosts that are no members any more. Keep them: they were checked before they were
    // stored.
    for (const claim of strangers) {
      if (this.#table.claims(claim.domain).length === 0) this.#stranded.add(claim);
      else this.#stored.remove(claim);
    }
    this.#dropReplaced(this.#table.domains());
    this.#views = undefined;
    if (lost > 0) log.info("placements of before were left out", { lost, known: this.#table.size });
  }

  #tellListeners(domain: string): void {
    this.#views = undefined;
    for (const listener of this.#listeners) listener(domain);
  }
}
