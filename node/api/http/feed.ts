/**
 * The event stream of the HTTP interface. Each event contains the new state of a changed VM, host or migration, in the
 * same form as a GET request would return it. So a client that has missed an event only needs the next one. While no
 * client listens, nothing is computed.
 */

import { randomBytes } from "node:crypto";
import type { WatchEvent } from "../../contract/api.ts";
import { Allowance } from "../../control/peers/allowance.ts";
import { escapedJson } from "../../system/escaped-json.ts";
import type { EventLog } from "../events/event-log.ts";
import type { MigrationBook } from "../migrations/migration-book.ts";
import type { HttpMeter } from "./meter.ts";
import { HttpError } from "./problem.ts";
import { hostDetail, seenDomain, withFreeMemory } from "./resources.ts";
import { type Asked, type Route, route } from "./route.ts";
import type { Visitors } from "./visitors.ts";

export type FeedDeps = {
  eventLog: Pick<EventLog, "onEvent" | "nameOf">;
  migrations: Pick<MigrationBook, "onChange">;
  /** Calls `listener` at each change on any host, until `signal` is aborted. */
  followChanges(listener: () => void, signal: AbortSignal): void;
  visitors: Pick<Visitors, "follow" | "endOld">;
  meter: HttpMeter;
  stopping: AbortSignal;
  /** Calls methods of the control API. One call serves all clients of the stream. */
  call: Asked["call"];
};

type Kind = "status" | "host" | "domain" | "migration" | "happened" | "changed" | "reset";
type Told = { number: number; text: string };

const STREAMS_MAX = 32;
/** How many events are kept, so that a client that reconnects can get those that it missed. */
const REPLAY_MAX = 1000;
/** How often changes are collected and sent. Each migration causes at most one event in this time. */
const STEP_MS = 500;
/**
 * How often the overall status is computed, even if nothing has changed. Some problems appear only because time
 * passes, such as a host that is silent for a minute.
 */
const STATUS_EVERY_MS = 10_000;
/**
 * After each scan of changed VMs and hosts, pause for `REST_PER_LOOK * scan time` to limit CPU use. With 10,000 VMs, a
 * scan takes 0.1 s.
 */
const REST_PER_LOOK = 20;
/** A client that misses these comments knows that the daemon hangs. */
const COMMENT_EVERY_MS = 2_000;
/** Clients read their resources again after `changed`, and other hosts limit the requests that follow from that. */
const CHANGED = { burst: 20, perSecond: 1 };
const CHANGED_STEP_MS = 250;
/** How long new events are still collected after the last client has gone, in case it comes back. */
const LINGER_MS = 60_000;
/**
 * If a client has this many unread bytes, it gets no more events about progress. At `UNREAD_END`, its stream is
 * ended.
 */
const UNREAD_MAX = 256 << 10;
const UNREAD_END = 1 << 20;
/** If more VMs than this change at once, clients get one `reset` event, and read the whole list again. */
const DOMAINS_AT_ONCE = 100;

export class Feed {
  readonly #deps: FeedDeps;
  readonly #streams = new Set<Stream>();
  #life = "";
  #number = 0;
  #told: Told[] = [];
  #running: { stop(): void } | undefined;
  #lingering: NodeJS.Timeout | undefined;
  /** VMs, hosts and migrations that have changed since the last events were sent. */
  readonly #changed = {
    domains: new Set<string>(),
    hosts: new Set<string>(),
    migrations: new Map<string, object>(),
  };
  #status = { text: "", lookedAtMs: 0 };
  #restsUntilMs = 0;
  #isLooking = false;
  #hasChanged = false;
  #isStatusOld = false;
  readonly #changedEvents = new Allowance(CHANGED);

  constructor(deps: FeedDeps) {
    this.#deps = deps;
    deps.stopping.addEventListener("abort", () => this.#rest());
  }

  route(): Route {
    return route({
      verb: "get",
      path: "/events/stream",
      role: "view",
      answers: { 200: undefined },
      summary: "Changes as server-sent events: status, host, VM, migration, happened, changed, reset",
      run: async ({ header, token }) => ({
        status: 200,
        text: this.#open(token, header("last-event-id")),
        // nginx would collect events for minutes before it passes them on, unless this header forbids it.
        headers: { "content-type": "text/event-stream", "x-accel-buffering": "no" },
      }),
    });
  }

  #open(token: string, last: string | undefined): ReadableStream {
    const { meter, visitors } = this.#deps;
    if (this.#streams.size >= STREAMS_MAX) {
      throw meter.refused(
        "limit",
        new HttpError("HTTP_BUSY", `${STREAMS_MAX} event streams are open already`),
      );
    }
    clearTimeout(this.#lingering);
    this.#running ??= this.#run();
    const stream = new Stream(() => {
      unfollow();
      this.#streams.delete(stream);
      meter.streams = this.#streams.size;
      if (this.#streams.size === 0) this.#lingering = setTimeout(() => this.#rest(), LINGER_MS).unref();
    });
    const unfollow = visitors.follow(token, () => stream.end());
    this.#streams.add(stream);
    meter.streams = this.#streams.size;
    for (const text of this.#since(last)) stream.send(text, { isProgress: false });
    return stream.readable;
  }

  /**
   * Returns the events after the one with this id. If they are no longer kept, returns a `reset` event, which tells
   * the client to read everything again.
   */
  #since(last: string | undefined): string[] {
    const [life, number] = (last ?? "").split("-");
    const first = this.#told[0]?.number ?? this.#number + 1;
    const isKnown = life === this.#life && Number(number) >= first - 1 && Number(number) <= this.#number;
    if (isKnown) return this.#told.filter((told) => told.number > Number(number)).map(({ text }) => text);
    return [textOf("reset", {}, `${this.#life}-${this.#number}`)];
  }

  #run(): { stop(): void } {
    const { eventLog, migrations, call } = this.#deps;
    this.#life = randomBytes(6).toString("hex");
    this.#number = 0;
    this.#told = [];
    const watching = new AbortController();
    const moves = new Map<string, string>();
    const onEvent = (event: WatchEvent): void => {
      if (event.kind === "member") {
        this.#hasChanged = true;
        this.#changed.hosts.add(event.host);
        return;
      }
      // Most events about a migration only report its progress, for which the stream has events of their own. The VM
      // itself changes only when the migration's state changes, for example at its beginning and its end.
      if (event.kind === "migration") {
        if (moves.get(event.domain) === event.state) return;
        moves.set(event.domain, event.state);
      }
      this.#hasChanged = true;
      this.#changed.domains.add(event.domain);
    };
    call("watch", {}, { onEvent, until: watching.signal }).catch(() => undefined);
    this.#deps.followChanges(() => {
      this.#hasChanged = true;
    }, watching.signal);
    const timers = [
      setInterval(() => void this.#step().catch(() => this.#tell("reset", {})), STEP_MS),
      setInterval(() => this.#tellChanged(), CHANGED_STEP_MS),
      setInterval(() => this.#comment(), COMMENT_EVERY_MS),
    ];
    const forget = [
      eventLog.onEvent((event) => this.#tell("happened", event)),
      migrations.onChange(({ changedAtMs: _, ...migration }) => {
        const name = eventLog.nameOf(migration.domain) ?? migration.domain;
        this.#changed.migrations.set(migration.id, { ...migration, name });
      }),
    ];
    return {
      stop: () => {
        watching.abort();
        for (const timer of timers) clearInterval(timer);
        for (const each of forget) each();
      },
    };
  }

  #rest(): void {
    this.#running?.stop();
    this.#running = undefined;
    for (const stream of this.#streams) stream.end();
  }

  /**
   * Sends events about everything that has changed since the last call. The present state is read only once at a
   * time: changes that arrive during a reading wait for a later call.
   */
  async #step(): Promise<void> {
    this.#deps.visitors.endOld();
    const { domains, hosts, migrations } = this.#changed;
    for (const migration of migrations.values()) this.#tell("migration", migration);
    migrations.clear();
    const now = performance.now();
    const isDue = this.#isStatusOld || now - this.#status.lookedAtMs > STATUS_EVERY_MS;
    if (this.#isLooking || now < this.#restsUntilMs || (!isDue && domains.size + hosts.size === 0)) return;
    this.#isLooking = true;
    try {
      await this.#look([...domains], [...hosts]);
    } finally {
      this.#isLooking = false;
      const endedAtMs = performance.now();
      this.#restsUntilMs = endedAtMs + Math.min(STATUS_EVERY_MS, (endedAtMs - now) * REST_PER_LOOK);
    }
  }

  async #look(domains: readonly string[], hosts: readonly string[]): Promise<void> {
    const { call } = this.#deps;
    this.#isStatusOld = false;
    this.#changed.domains.clear();
    this.#changed.hosts.clear();
    if (domains.length > DOMAINS_AT_ONCE) this.#tell("reset", {});
    else {
      for (const domain of domains) {
        const detail = await call("show", { domain }).catch(() => undefined);
        this.#tell("domain", detail === undefined ? { id: domain, state: "gone" } : seenDomain(detail));
      }
    }
    if (hosts.length > 0) {
      const rows = await call("list", {});
      const members = await withFreeMemory(call);
      for (const member of members) {
        if (hosts.includes(member.host)) this.#tell("host", hostDetail(member, rows, members));
      }
    }
    const { at, ...status } = await call("status", {});
    const text = JSON.stringify(status);
    if (text !== this.#status.text) this.#tell("status", { ...status, at });
    this.#status = { text, lookedAtMs: performance.now() };
  }

  #tellChanged(): void {
    if (!this.#hasChanged || !this.#changedEvents.take("")) return;
    this.#hasChanged = false;
    this.#isStatusOld = true;
    this.#tell("changed", {});
  }

  #tell(kind: Kind, data: object): void {
    const text = textOf(kind, data, `${this.#life}-${++this.#number}`);
    this.#told.push({ number: this.#number, text });
    if (this.#told.length > REPLAY_MAX) this.#told.shift();
    for (const stream of this.#streams) stream.send(text, { isProgress: kind === "migration" });
  }

  #comment(): void {
    for (const stream of this.#streams) stream.send(":\n\n", { isProgress: true });
  }
}

function textOf(kind: Kind, data: object, id: string): string {
  return `event: ${kind}\nid: ${id}\ndata: ${escapedJson(data)}\n\n`;
}

/** The event stream of one client. It limits how many unread bytes wait for the client. */
class Stream {
  readonly readable: ReadableStream<Uint8Array>;
  readonly #onEnd: () => void;
  #controller!: ReadableStreamDefaultController<Uint8Array>;
  #isOpen = true;

  constructor(onEnd: () => void) {
    this.#onEnd = onEnd;
    const strategy = new ByteLengthQueuingStrategy({ highWaterMark: UNREAD_MAX });
    const source = {
      start: (controller: ReadableStreamDefaultController<Uint8Array>) =>
        void (this.#controller = controller),
      cancel: () => this.#ended(),
    };
    this.readable = new ReadableStream(source, strategy);
  }

  send(text: string, { isProgress }: { isProgress: boolean }): void {
    if (!this.#isOpen) return;
    const unread = UNREAD_MAX - (this.#controller.desiredSize ?? 0);
    if (isProgress && unread >= UNREAD_MAX) return;
    if (unread >= UNREAD_END) this.end();
    else this.#controller.enqueue(Buffer.from(text));
  }

  end(): void {
    if (!this.#isOpen) return;
    this.#controller.close();
    this.#ended();
  }

  #ended(): void {
    if (!this.#isOpen) return;
    this.#isOpen = false;
    this.#onEnd();
  }
}
