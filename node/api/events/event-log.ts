/**
 * Collects events: what happens in the cluster, as this host sees it. `events` lists them, and the HTTP event stream
 * sends them.
 */

import type { CustodyReport, Happening } from "../../contract/api.ts";
import type { HostMembership } from "../../control/membership/host-membership.ts";
import type { Peers } from "../../control/peers/peers.ts";
import type { DomainView, HostPlacements } from "../../control/placement/host-placements.ts";
import { failoverOf, failoverText } from "../failover/failovers.ts";
import type { BookedMigration, MigrationBook } from "../migrations/migration-book.ts";
import { Changes } from "./changes.ts";

export type EventLogDeps = {
  hostName: string;
  /** The events from before the daemon's restart, the oldest first. */
  past?: readonly Happening[];
  membership: Pick<HostMembership, "onChange" | "views">;
  placements: Pick<HostPlacements, "onChange" | "views" | "view">;
  peers: Pick<Peers, "nameOf">;
  migrations: MigrationBook;
  /** Fetches a VM's signed ownership history. Without it, every change of a VM's host counts as a move. */
  custody?(domain: string): Promise<CustodyReport>;
  now(): number;
  changes?: Changes;
};

type News = Omit<Happening, "number" | "at">;

/** A time during which this host did not hear of events, in milliseconds since 1970. */
export type Absence = { fromMs: number; toMs: number };

/** How many events are kept. This is enough for a day of a large cluster, and takes about 2 MiB. */
const KEPT_MAX = 5000;
/** Most events kept about one host, so that one busy host cannot push out the events of all others. */
const KEPT_OF_HOST_MAX = KEPT_MAX / 2;

/**
 * Event numbers are `max(now - EPOCH_MS, previous number + 1)`. The gaps leave room to insert events that other hosts
 * report late.
 */
const EPOCH_MS = Date.UTC(2025, 0);

/** Two hosts' events with the same text count as one event if their times differ by less than this. */
const SAME_MS = 2 * 60_000;

/** The last known facts of a VM. An event is added when one of them changes. */
type Known = { name: string; hostName: string; generation: number; state: string; isContested: boolean };

export class EventLog {
  /** Every event is also a change, but most changes are too small for an event. */
  readonly changes: Changes;
  readonly #deps: EventLogDeps;
  /** All kept events, the oldest first. */
  #events: Happening[] = [];
  #count = 0;
  readonly #listeners = new Set<(event: Happening) => void>();
  /** The members that are dead or have left the cluster, as the last event about each of them said. */
  readonly #away = new Map<string, "dead" | "left">();
  readonly #domains = new Map<string, Known>();
  readonly #told = new Map<string, string>();
  #absence: Absence | undefined;
  /** The latest period for which another host has reported the events that this host missed. */
  #missed: Absence | undefined;

  constructor(deps: EventLogDeps) {
    this.#deps = deps;
    this.changes = deps.changes ?? new Changes();
    this.#events = (deps.past ?? []).slice(-KEPT_MAX);
    this.#count = this.#events.at(-1)?.number ?? 0;
  }

  /** Starts to collect events. The present state of hosts and VMs causes no event, only later changes do. */
  start(): void {
    const { hostName, membership, placements, migrations } = this.#deps;
    const last = this.#events.at(-1);
    if (last !== undefined) {
      this.#absence = { fromMs: Date.parse(last.at), toMs: this.#deps.now() };
      this.#add({ kind: "host", isWrong: false, says: `${hostName} began to listen again`, host: hostName });
    }
    for (const { host, status } of membership.views()) {
      if (status === "dead" || status === "left") this.#away.set(host, status);
    }
    for (const view of placements.views()) this.#domains.set(view.claim.domain, knownOf(view));
    membership.onChange(({ host, to }) => this.#member(host, to));
    placements.onChange((domain) => this.#domain(domain));
    migrations.onChange((migration) => this.#migration(migration));
  }

  /** Returns the VM's name; undefined if no host is known to have the VM. */
  nameOf(domain: string): string | undefined {
    return this.#domains.get(domain)?.name;
  }

  /** Returns all kept events, the newest first. */
  newest(): readonly Happening[] {
    return newestOf(this.#events).toReversed();
  }

  /** The period from the last stored event to the daemon's start; undefined if no event was stored. */
  get absence(): Absence | undefined {
    return this.#absence;
  }

  /**
   * Adds the events that another host saw in a period that this host missed. Skips duplicates of events that are known
   * already. If the list gets too long, only the newest events are kept.
   */
  addTold(told: readonly Happening[], { toldBy, fromMs, toMs }: Absence & { toldBy: string }): void {
    this.#missed = { fromMs, toMs };
    const numbers = new Set(this.#events.map(({ number }) => number));
    const known = Map.groupBy(this.#events, ({ says }) => says);
    const news = new Set<Happening>();
    for (const event of told.toSorted((a, b) => Date.parse(a.at) - Date.parse(b.at))) {
      const atMs = Date.parse(event.at);
      const same = known.get(event.says) ?? [];
      const isKnown = same.some(
        ({ at }) => Date.parse(at) < toMs && Math.abs(Date.parse(at) - atMs) < SAME_MS,
      );
      if (event.toldBy !== undefined || atMs < fromMs || atMs >= toMs || isKnown) continue;
      let number = Math.max(1, atMs - EPOCH_MS);
      while (numbers.has(number)) number += 1;
      numbers.add(number);
      this.#count = Math.max(this.#count, number);
      const late = same.find((own) => this.#isLate(own));
      if (late !== undefined) this.#events.splice(this.#events.indexOf(late), 1);
      const added = { ...event, number, toldBy };
      this.#events.push(added);
      known.set(event.says, [...same.filter((own) => own !== late), added]);
      news.add(added);
    }
    this.#events = newestOf(this.#events.sort((a, b) => a.number - b.number));
    for (const event of this.#events) {
      if (news.has(event)) for (const listener of this.#listeners) listener(event);
    }
  }

  /**
   * Whether the event's time may be later than the change itself: after an absence, this host notices changes to VMs
   * only when it reconnects. If another host reports the same event with its real time, this host's own event is
   * dropped.
   */
  #isLate({ at, kind, toldBy }: Pick<Happening, "at" | "kind" | "toldBy">): boolean {
    const sinceMs = Date.parse(at) - (this.#missed?.toMs ?? Number.POSITIVE_INFINITY);
    return kind === "domain" && toldBy === undefined && sinceMs >= 0 && sinceMs < SAME_MS;
  }

  /** Calls `listener` with each new event. Returns a function that removes the listener. */
  onEvent(listener: (event: Happening) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  #add(news: News): void {
    const nowMs = this.#deps.now();
    const at = new Date(nowMs).toISOString();
    const isTold = (event: Happening): boolean =>
      event.toldBy !== undefined &&
      event.says === news.says &&
      Date.parse(event.at) >= (this.#missed?.fromMs ?? nowMs);
    if (this.#isLate({ at, kind: news.kind }) && this.#events.some(isTold)) return;
    this.#count = Math.max(this.#count + 1, nowMs - EPOCH_MS);
    const event = { number: this.#count, at, ...news };
    this.#events.push(event);
    // Remove old events only when there are 10 % too many: each removal copies the whole list.
    if (this.#events.length > KEPT_MAX * 1.1) this.#events = newestOf(this.#events);
    this.changes.note();
    for (const listener of this.#listeners) listener(event);
  }

  #member(id: string, to: string | undefined): void {
    const before = this.#away.get(id);
    const host = this.#deps.peers.nameOf(id);
    if (to === "dead" || to === "left") {
      if (before === to) return;
      this.#away.set(id, to);
      const says = to === "dead" ? `${host} is silent` : `${host} left the cluster`;
      this.#add({ kind: "host", isWrong: to === "dead", says, host });
    } else if (to === "alive" && before !== undefined) {
      this.#away.delete(id);
      this.#add({ kind: "host", isWrong: false, says: `${host} is back`, host });
    }
  }

  #domain(id: string): void {
    const before = this.#domains.get(id);
    const view = this.#deps.placements.view(id);
    if (view === undefined) {
      this.#domains.delete(id);
      this.#told.delete(id);
      if (before === undefined) return;
      const { name: domain, hostName: host } = before;
      const says = `${domain} was removed from ${host}`;
      this.#add({ kind: "domain", isWrong: false, says, host, domain, domainId: id });
      return;
    }
    const now = knownOf(view);
    this.#domains.set(id, now);
    const news = domainNews(before, now, view);
    const about = { kind: "domain", host: now.hostName, domain: now.name, domainId: id } as const;
    // A handover raises the generation by one. An election raises it by more.
    const mayBeTakeover =
      before !== undefined && before.hostName !== now.hostName && now.generation > before.generation + 1;
    if (!mayBeTakeover || this.#deps.custody === undefined)
      return void (news && this.#add({ ...about, ...news }));
    void this.#takeovers(id, before, now).then((takeovers) => {
      for (const each of takeovers ?? []) this.#add({ ...about, ...each });
      if (news === undefined) return;
      if (news.from === undefined || takeovers?.length === 0) this.#add({ ...about, ...news });
      else if (takeovers === undefined)
        this.#add({
          ...about,
          ...news,
          says: `${now.name} is on ${now.hostName}, no longer on ${news.from}`,
        });
    });
  }

  /**
   * Returns an event for each failover and adoption between two known states of a VM. Undefined if this host cannot get
   * that part of the history, as just after its start.
   */
  async #takeovers(
    id: string,
    before: Known,
    now: Known,
  ): Promise<Pick<News, "isWrong" | "says" | "from">[] | undefined> {
    const report = await this.#deps.custody?.(id).catch(() => undefined);
    if (!report?.certificates.some(({ generation }) => generation > before.generation)) return undefined;
    return report.certificates.flatMap((certificate) => {
      const { generation, kind, fromName: from, toName } = certificate;
      if (kind !== "adopted" || generation <= before.generation || generation > now.generation) return [];
      const failover = failoverOf(certificate);
      if (failover === undefined)
        return { isWrong: false, from, says: `${now.name} was adopted on ${toName}, from ${from}` };
      return { isWrong: true, from, says: failoverText(now.name, failover, new Date(failover.atMs)) };
    });
  }

  #migration({ id, domain: domainId, fromName, toName, state, report, problem }: BookedMigration): void {
    if (this.#told.get(domainId) === `${id} ${state}`) return;
    this.#told.set(domainId, `${id} ${state}`);
    const domain = this.#domains.get(domainId)?.name ?? domainId;
    const isWrong = state === "failed" || state === "undecided";
    const about = { kind: "migration", isWrong, domain, domainId, migration: id, from: fromName } as const;
    const way = `of ${domain} from ${fromName} to ${toName}`;
    if (state === "running") this.#add({ ...about, host: fromName, says: `The migration ${way} began` });
    else if (state === "cancelled")
      this.#add({ ...about, host: fromName, says: `The migration ${way} was cancelled` });
    else if (report !== undefined) {
      const seconds = Math.round(report.totalMs / 100) / 10;
      const guest = report.wasOff
        ? "; the VM stays off"
        : `, with a downtime of ${Math.round(report.downtimeMs)} ms`;
      const says = `The migration ${way} took ${seconds} s${guest}`;
      this.#add({ ...about, host: toName, says });
    } else {
      const reason = problem === undefined ? "" : `: ${problem.message}`;
      const says = `The migration ${way} ${state === "failed" ? "failed" : "is undecided"}${reason}`;
      this.#add({ ...about, host: fromName, says });
    }
  }
}

/** Trims the list to the newest KEPT_MAX events, with at most KEPT_OF_HOST_MAX about one host. */
function newestOf(events: readonly Happening[]): Happening[] {
  if (events.length <= KEPT_MAX) return [...events];
  const counts = new Map<string | undefined, number>();
  const kept = events.toReversed().filter(({ host }) => {
    const count = (counts.get(host) ?? 0) + 1;
    counts.set(host, count);
    return host === undefined || count <= KEPT_OF_HOST_MAX;
  });
  return kept.slice(0, KEPT_MAX).reverse();
}

function knownOf({ claim, others }: DomainView): Known {
  const { name, hostName, generation, state } = claim;
  return { name, hostName, generation, state, isContested: others.length > 0 };
}

const STATES: Readonly<Record<string, string>> = {
  running: "runs",
  suspended: "is paused",
  stopped: "is shut down",
  crashed: "crashed",
};

function domainNews(
  before: Known | undefined,
  now: Known,
  { claim, others }: DomainView,
): (Pick<News, "isWrong" | "says"> & { from?: string }) | undefined {
  const { name, hostName, state, isContested } = now;
  if (isContested && before?.isContested !== true) {
    const hosts = [claim, ...others].map((each) => each.hostName);
    return { isWrong: true, says: `${hosts.join(" and ")} both claim ${name}` };
  }
  if (before === undefined) return { isWrong: false, says: `${name} is on ${hostName}` };
  if (before.hostName !== hostName) {
    return {
      isWrong: false,
      says: `${name} moved from ${before.hostName} to ${hostName}`,
      from: before.hostName,
    };
  }
  if (before.state === state) return undefined;
  return { isWrong: state === "crashed", says: `${name} ${STATES[state] ?? state} on ${hostName}` };
}
