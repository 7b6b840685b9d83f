/** Asks the hosts for the facts that gossip does not carry: their free memory, and their unregistered VMs. */

import { untilAborted } from "../../../storage/queues.ts";
import type { Inventory } from "../../contract/schemas/hosts.ts";
import { isShort } from "../../control/commands/far-reading.ts";
import type { ApiDeps } from "../deps.ts";
import { KEPT_MS_PER_HOST } from "../health/cluster-health.ts";

type Deps = Pick<ApiDeps, "self" | "data" | "reader" | "membership" | "placements" | "eventLog">;

/** `news`: the highest sequence number of the host's placement records when it was asked. */
type Question = {
  atMs: number;
  news: number;
  answered: Promise<void>;
  answer?: Inventory | undefined;
  /** Whether a caller has stopped waiting for the answer. */
  isLate?: boolean;
};

/** One call asks at most this many hosts. In a larger cluster, the next call asks the next ones. */
const ASKED_MAX = 64;
const KEPT_MS_MIN = 5_000;
/** Callers wait this long for a request, from its start. A late answer is kept for the next caller. */
const WAIT_MS = 1_000;
const ANSWER_MS = 10_000;
const UNREGISTERED_MAX = 1_000;

export async function ownInventory({ data }: Pick<Deps, "data">): Promise<Inventory> {
  const { unregistered, ...rest } = await data().status.inventory();
  return { ...rest, unregistered: unregistered.slice(0, UNREGISTERED_MAX) };
}

export class Inventories {
  readonly #deps: Deps;
  readonly #questions = new Map<string, Question>();

  constructor(deps: Deps) {
    this.#deps = deps;
  }

  /** Returns the inventories of this host and of the live ones that have answered, by the host's id. */
  async all(): Promise<Map<string, Inventory>> {
    const { self, membership } = this.#deps;
    const hosts = new Set(membership.active().filter((host) => host !== self));
    for (const host of this.#questions.keys()) if (!hosts.has(host)) this.#questions.delete(host);
    this.#askDue(hosts);
    const own = this.#question(() => ownInventory(this.#deps), { news: 0 });
    const questions = [[self, own] as const, ...this.#questions];
    await Promise.all(questions.map(([, question]) => untilAnswered(question)));
    return new Map(questions.flatMap(([host, { answer }]) => (answer === undefined ? [] : [[host, answer]])));
  }

  #askDue(hosts: ReadonlySet<string>): void {
    const { placements, reader, eventLog } = this.#deps;
    const newest = new Map<string, number>();
    for (const { claim } of placements.views())
      newest.set(claim.host, Math.max(claim.seq, newest.get(claim.host) ?? 0));
    const keptMs = Math.max(KEPT_MS_MIN, KEPT_MS_PER_HOST * hosts.size);
    const due = [...hosts]
      .map((host) => ({ host, last: this.#questions.get(host), news: newest.get(host) ?? 0 }))
      .filter(({ last, news }) => last?.news !== news || performance.now() - last.atMs >= keptMs)
      .sort((a, b) => (a.last?.atMs ?? -1) - (b.last?.atMs ?? -1));
    for (const { host, last, news } of due.slice(0, ASKED_MAX)) {
      const ask = async (): Promise<Inventory> => {
        const told = await reader.read(host, { method: "inventory", params: {} }, ANSWER_MS);
        return { ...told, unregistered: told.unregistered.slice(0, UNREGISTERED_MAX).filter(isShort) };
      };
      const question = this.#question(ask, { news, answer: last?.answer });
      this.#questions.set(host, question);
      void question.answered.then(() => {
        if (question.isLate && question.answer && last?.news !== news) eventLog.changes.noteLateReport();
      });
    }
  }

  #question(ask: () => Promise<Inventory>, before: Pick<Question, "news" | "answer">): Question {
    // Ignore the error: the host is silent, or its version lacks the method.
    const answered = ask()
      .catch(() => undefined)
      .then((answer) => {
        question.answer = answer;
      });
    const question: Question = { ...before, atMs: performance.now(), answered };
    return question;
  }
}

async function untilAnswered(question: Question): Promise<void> {
  const leftMs = Math.ceil(question.atMs + WAIT_MS - performance.now());
  if (leftMs <= 0) return;
  await untilAborted(question.answered, AbortSignal.timeout(leftMs)).catch(() => {
    question.isLate = true;
  });
}
