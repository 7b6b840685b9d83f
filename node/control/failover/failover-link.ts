/** The failover messages between hosts, on the control network (FAILOVER.md §23.7). */

import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import type { Answer, Request } from "../../../protocol/failover/state.ts";
import { withoutFileLayers } from "../../../protocol/layers.ts";
import { FAILOVER_PROTOCOL } from "../../../protocol/limits.ts";
import { GuardName, Ordinal, StoredClaim } from "../../../storage/metadata/guard-repository.ts";
import type { FailoverCandidate } from "../../ipc/lease-side.ts";
import type { Log } from "../../system/log.ts";
import type { Links } from "../peers/links.ts";
import { DomainDescribed, IdText } from "../peers/request.ts";
import { type Asker, askerOf, NoAnswer } from "../peers/request-table.ts";
import { ClockRates } from "./clock-rates.ts";
import type { FailoverDeps } from "./failover-deps.ts";
import { FreshLinks } from "./fresh-links.ts";

/** Maximum number of requests in one message. This many fit into a frame, and so do their answers. */
const REQUESTS_MAX = 256;
/** While this many messages to a host are unanswered, further ones are dropped. */
const UNANSWERED_MAX = 32;
const REQUEST_TIMEOUT_MS = 15_000;

const about = { domain: IdText, claim: StoredClaim };
const SentRequest = z.discriminatedUnion("type", [
  z.strictObject({ ...about, type: z.enum(["ask", "poll"]) }),
  z.strictObject({ ...about, type: z.literal("stand"), term: Ordinal, generation: Ordinal }),
]);

const Answers = z.array(
  z
    .object({
      isYes: z.boolean(),
      promised: Ordinal,
      isBlank: z.boolean(),
      newer: z.exactOptional(StoredClaim),
      signature: z.exactOptional(z.string().length(128)),
      /** The answering host's clock. */
      atMs: z.exactOptional(z.number()),
    })
    .nullable(),
);

/**
 * `obstacle`: why the host could not run the VM under a lease. `freeMemoryBytes` is absent if the host sets no limit.
 */
const Fitness = z.object({
  obstacle: z.exactOptional(z.string().max(4096)),
  freeMemoryBytes: z.exactOptional(z.number().min(0)),
});
export type Fitness = z.infer<typeof Fitness>;

/**
 * Why a host would not take a VM over if its owner were lost now, or the generation that it would start. `waitsMs`: how
 * long it would wait, because it has just booted. `replica` is absent if it would start from an unfinished migration.
 */
const TakeoverPromise = z.union([
  z.object({ obstacle: z.string().max(4096) }),
  z.object({
    generation: z.int().min(0),
    waitsMs: z.number().min(0),
    replica: z.exactOptional(
      z.object({
        host: IdText,
        generation: z.int().min(0),
        point: z.exactOptional(z.union([z.literal("end"), z.object({ name: IdText, atMs: z.number() })])),
        damagedBytes: z.exactOptional(z.int().min(0)),
      }),
    ),
  }),
]);
export type TakeoverPromise = z.infer<typeof TakeoverPromise>;

/**
 * A host's view of a VM with failover. `isBound`: the host has granted a lease lately, and may not vote for another
 * owner yet. `mayTakeOver`: it will ask for votes when that lease is over. `isLeaseless`: it owns the VM, and would run
 * it without a lease. `isBlank`: it may have lost its votes, so its answers do not count.
 */
const Outlook = z.object({
  isBound: z.boolean(),
  mayTakeOver: z.boolean(),
  isLeaseless: z.exactOptional(z.boolean()),
  isBlank: z.exactOptional(z.boolean()),
});
export type Outlook = z.infer<typeof Outlook>;

export const FAILOVER_REQUESTS = {
  protocol: FAILOVER_PROTOCOL,
  rows: {
    requests: { params: { requests: z.array(SentRequest).max(REQUESTS_MAX) }, answer: Answers },
    invite: { params: { domain: IdText, guard: GuardName }, answer: NoAnswer },
    fitness: {
      params: { domain: DomainDescribed.pick({ id: true, name: true, hypervisor: true, config: true }) },
      answer: Fitness,
    },
    promise: { params: about, answer: TakeoverPromise },
    /** Answered when the destination of the VM's migration has got a lease and passed it to its fencing process. */
    leased: { params: { domain: IdText }, answer: NoAnswer },
    outlook: { params: { domain: IdText }, answer: Outlook },
    /** A shutdown notice. Answered when the asked host's guests no longer need the asker's vote. */
    farewell: { params: {}, answer: NoAnswer },
  },
};

type Letter = {
  domain: string;
  request: Request;
  timeoutMs: number;
  answered(answer: Answer | undefined): void;
};

export class FailoverLink {
  readonly clocks = new ClockRates();
  readonly #nowMs: () => number;
  readonly #links: Pick<Links, "connect">;
  readonly #fresh: FreshLinks;
  readonly #log: Log;
  readonly #waiting = new Map<string, Letter[]>();
  readonly #unanswered = new Map<string, number>();

  constructor({ links, log, nowMs }: Pick<FailoverDeps, "links" | "log" | "nowMs">) {
    this.#nowMs = nowMs;
    this.#links = links;
    this.#fresh = new FreshLinks(links);
    this.#log = log;
  }

  /** Sends a request, batched with others made at about the same time. Resolves with undefined if unanswered. */
  request(host: string, letter: Omit<Letter, "answered">): Promise<Answer | undefined> {
    return new Promise((answered) => {
      const waiting = this.#waiting.get(host);
      if (waiting !== undefined) return void waiting.push({ ...letter, answered });
      this.#waiting.set(host, [{ ...letter, answered }]);
      setTimeout(() => this.#flush(host), 5);
    });
  }

  /** The last argument is the time limit in milliseconds. */
  readonly ask: Asker<typeof FAILOVER_REQUESTS.rows, number> = (host, ask, params, timeoutMs) =>
    askerOf(this.#links, FAILOVER_REQUESTS)(host, ask, params, AbortSignal.timeout(timeoutMs));

  async invite(host: string, domain: string, { born, number }: GuardName): Promise<void> {
    await this.ask(host, "invite", { domain, guard: { born, number } }, REQUEST_TIMEOUT_MS);
  }

  async fitness(host: string, { id, name, hypervisor, config }: FailoverCandidate): Promise<Fitness> {
    // CDs and kernels do not matter for fencing, and an earlier version could not read settings with their layers.
    const domain = withoutFileLayers({ id, name, hypervisor, config });
    return this.ask(host, "fitness", { domain }, REQUEST_TIMEOUT_MS);
  }

  #flush(host: string): void {
    const letters = this.#waiting.get(host) ?? [];
    this.#waiting.delete(host);
    while (letters.length > 0) void this.#send(host, letters.splice(0, REQUESTS_MAX));
  }

  async #send(host: string, letters: readonly Letter[]): Promise<void> {
    const count = (more: number): void =>
      void this.#unanswered.set(host, (this.#unanswered.get(host) ?? 0) + more);
    const requests = letters.map(({ domain, request: { sentAtMs: _sentAtMs, ...request } }) => ({
      domain,
      ...request,
    }));
    let answers: z.infer<typeof Answers> = [];
    count(1);
    try {
      if (this.#unanswered.get(host)! > UNANSWERED_MAX) return;
      const timeoutMs = Math.max(...letters.map((letter) => letter.timeoutMs));
      const ask = () => this.ask(host, "requests", { requests }, timeoutMs);
      const sentAtMs = this.#nowMs();
      answers = await this.#fresh.ask(host, timeoutMs, ask);
      const theirsMs = answers.find((answer) => answer !== null)?.atMs;
      if (theirsMs !== undefined) this.clocks.see(host, { sentAtMs, answeredAtMs: this.#nowMs(), theirsMs });
    } catch (error) {
      this.#log.debug("a voter does not answer", { peer: host, reason: messageOf(error) });
    } finally {
      count(-1);
      for (const [index, { answered }] of letters.entries()) answered(answers[index] ?? undefined);
    }
  }
}
