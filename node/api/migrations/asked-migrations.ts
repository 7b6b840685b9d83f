/**
 * Finds out the results of migrations that this host requested from another host. Normally that host's answer has the
 * result. But this host stops waiting for the answer if the connection is lost for too long.
 */

import { messageOf } from "../../../protocol/errors.ts";
import { isShort } from "../../control/commands/far-reading.ts";
import { NodeError } from "../../errors/errors.ts";
import { AnswerCache } from "../answer-cache.ts";
import type { ApiDeps } from "../deps.ts";
import type { BookedMigration } from "./migration-book.ts";

/** A migration counts as still connected if its last progress report is more recent than this. */
const SILENT_MS = 10_000;
const ASK_AGAIN_MS = 10_000;
/** `migrations` waits for these answers, so a host that does not answer must not delay it for long. */
const ANSWER_TIMEOUT_MS = 2_000;
/** A host that has just started may not have read its journal yet, and so not know its migrations. */
const FORGOTTEN_AFTER_MS = 30_000;

type Deps = Pick<
  ApiDeps,
  "hostName" | "membership" | "migrations" | "peers" | "placements" | "reader" | "log"
>;

export class AskedMigrations {
  readonly #deps: Deps;
  readonly #now: () => number;
  readonly #answers: AnswerCache;
  /** By migration id: when its source first answered that it does not know the migration. */
  readonly #unknownSince = new Map<string, number>();

  constructor(deps: Deps, now: () => number = () => Date.now()) {
    this.#deps = deps;
    this.#now = now;
    this.#answers = new AnswerCache(ASK_AGAIN_MS, now);
  }

  /** Asks the source of each migration whose end is not known. Never rejects. */
  async settle(): Promise<void> {
    const { migrations, hostName } = this.#deps;
    const open = migrations
      .all()
      .filter(
        ({ endedAt, fromName, changedAtMs }) =>
          endedAt === undefined && fromName !== hostName && this.#now() - changedAtMs > SILENT_MS,
      );
    await Promise.all(open.map((entry) => this.#answers.get(entry.id, () => this.#settle(entry))));
  }

  async #settle(entry: BookedMigration): Promise<void> {
    const { migrations, log } = this.#deps;
    try {
      const source = migrations.tellerOf(entry.id) ?? this.#deps.peers.find(entry.fromName).host;
      if (this.#deps.membership.statusOf(source) === "dead") throw new Error("the host is dead");
      const question = { method: "migrations", params: { migration: entry.id } } as const;
      const [told] = await this.#deps.reader.read(source, question, ANSWER_TIMEOUT_MS);
      if (told !== undefined && !isShort(told)) throw new Error("the host's answer is too long");
      if (told?.endedAt !== undefined) migrations.settled(entry.id, told);
      else if (told === undefined) this.#forgotten(entry);
      else this.#unknownSince.delete(entry.id);
    } catch (error) {
      log.debug("a migration's end was not told", { migration: entry.id, reason: messageOf(error) });
      // The source may be lost for ever. If the VM is at the destination, the migration has certainly ended.
      if (this.#isAtDestination(entry))
        migrations.settled(entry.id, { state: "completed", domainIs: "at-destination" });
    }
  }

  /** Ends a migration that its source does not know: the source's daemon died before it had recorded the result. */
  #forgotten(entry: BookedMigration): void {
    const { id, domain, fromName } = entry;
    const since = this.#unknownSince.get(id) ?? this.#now();
    this.#unknownSince.set(id, since);
    const { migrations, placements } = this.#deps;
    if (this.#isAtDestination(entry)) {
      migrations.settled(id, { state: "completed", domainIs: "at-destination" });
    } else if (this.#now() - since >= FORGOTTEN_AFTER_MS) {
      const name = placements.view(domain)?.claim.name ?? domain;
      const reason = `the daemon of ${fromName} stopped during the migration`;
      const { code, message, remedy } = new NodeError("MIGRATION_FAILED", {
        domain: name,
        host: fromName,
        reason,
      });
      const problem = { code, message, ...(remedy !== undefined && { remedy }) };
      migrations.settled(id, { state: "failed", domainIs: "at-source", problem });
    } else return;
    this.#unknownSince.delete(id);
  }

  #isAtDestination({ domain, toName }: BookedMigration): boolean {
    const view = this.#deps.placements.view(domain);
    return view?.claim.hostName === toName && view.others.length === 0;
  }
}
