/**
 * Learns which VMs are moving between other hosts. Only the source of a migration knows its progress, so this host asks
 * the others while a user watches the cluster, here or in a browser. One request serves all who watch.
 */

import { messageOf } from "../../../protocol/errors.ts";
import type { Migration } from "../../contract/api.ts";
import { isShort } from "../../control/commands/far-reading.ts";
import type { ApiDeps } from "../deps.ts";

/** How often this host looks for new migrations. */
const POLL_EVERY_MS = 10_000;
/** How often a host is asked while one of its migrations runs. */
const FOLLOW_EVERY_MS = 1_000;
const ANSWER_TIMEOUT_MS = 2_000;
/** At most this many hosts are asked in one poll. In a larger cluster, the next poll asks the next ones. */
const ASKED_MAX = 16;
/**
 * In a cluster with more hosts than this, none is asked: this host would have to keep a connection with each of them.
 */
const HOSTS_MAX = 64;
/** At most this many migrations of one host are followed. */
const MIGRATIONS_MAX = 32;

export type FarMigrationsDeps = Pick<
  ApiDeps,
  "membership" | "peers" | "placements" | "migrations" | "reader" | "log" | "hostName"
>;

export class FarMigrations {
  readonly #deps: FarMigrationsDeps;
  readonly #now: () => number;
  #watchers = 0;
  #timer: NodeJS.Timeout | undefined;
  /** Where the next poll begins in the list of living hosts. */
  #turn = 0;
  #lookAtMs = 0;
  /** The hosts on which a migration ran when they were last asked. */
  readonly #moving = new Set<string>();

  constructor(deps: FarMigrationsDeps, now: () => number = () => performance.now()) {
    this.#deps = deps;
    this.#now = now;
  }

  /** Adds a watcher, and returns the function that removes it. The other hosts are polled while there is a watcher. */
  watch(): () => void {
    this.#watchers += 1;
    if (this.#watchers === 1) {
      this.#lookAtMs = 0;
      this.#next(0);
    }
    return () => {
      this.#watchers -= 1;
      if (this.#watchers > 0) return;
      clearTimeout(this.#timer);
      this.#deps.migrations.forgetWatched();
    };
  }

  /** Asks a host at once, because something has changed there. */
  async changed(host: string): Promise<void> {
    if (this.#watchers === 0 || this.#moving.has(host) || !(await this.#askHost(host))) return;
    this.#moving.add(host);
    this.#next(FOLLOW_EVERY_MS);
  }

  #next(afterMs: number): void {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(async () => {
      const isMoving = await this.ask();
      if (this.#watchers > 0) this.#next(isMoving ? FOLLOW_EVERY_MS : POLL_EVERY_MS);
      else this.#deps.migrations.forgetWatched();
    }, afterMs).unref();
  }

  /**
   * Asks the hosts with a running migration and, every POLL_EVERY_MS, some others. Returns whether a migration runs on
   * one of them. Never rejects.
   */
  async ask(): Promise<boolean> {
    const views = this.#deps.membership.views();
    const alive = views.filter(({ status }) => status === "alive").map(({ host }) => host);
    for (const { host, status } of views) if (status === "dead") this.#deps.migrations.unheard(host);
    if (alive.length > HOSTS_MAX) return false;
    const followed = alive.filter((host) => this.#moving.has(host)).slice(0, ASKED_MAX);
    const asked = new Set([...followed, ...this.#look(alive)]);
    this.#moving.clear();
    await Promise.all(
      [...asked].map(async (host) => {
        if (await this.#askHost(host)) this.#moving.add(host);
      }),
    );
    return this.#moving.size > 0;
  }

  /** Returns the next hosts to poll for new migrations; none if the last poll was less than POLL_EVERY_MS ago. */
  #look(alive: readonly string[]): readonly string[] {
    const now = this.#now();
    if (now < this.#lookAtMs) return [];
    this.#lookAtMs = now + POLL_EVERY_MS;
    const first = this.#turn < alive.length ? this.#turn : 0;
    this.#turn = first + ASKED_MAX;
    return alive.slice(first, this.#turn);
  }

  async #askHost(host: string): Promise<boolean> {
    const { peers, migrations, reader, log, hostName } = this.#deps;
    try {
      const question = { method: "migrations", params: { lately: true } } as const;
      const rows = await reader.read(host, question, ANSWER_TIMEOUT_MS);
      // Accept only migrations whose source is the answering host. This host knows its own migrations already.
      const source = peers.nameOf(host);
      const own = rows
        .filter(({ fromName }) => fromName === source && fromName !== hostName)
        .filter((row) => isShort(row) && this.#isSource(host, row))
        .slice(0, MIGRATIONS_MAX);
      for (const row of own) migrations.told(row, host);
      return own.some(({ state }) => state === "running");
    } catch (error) {
      log.debug("a host did not tell of its migrations", { source: host, reason: messageOf(error) });
      migrations.unheard(host);
      return false;
    }
  }

  /** Whether the host has the VM, or had it until the last move. No other host can be the source of a migration. */
  #isSource(host: string, { domain }: Migration): boolean {
    const view = this.#deps.placements.view(domain);
    const claims = view === undefined ? [] : [view.claim, ...view.others];
    return claims.some(({ host: owner, generation, replicas }) => {
      return (
        owner === host || replicas.some((copy) => copy.host === host && copy.generation === generation - 1)
      );
    });
  }
}
