/**
 * Calls read-only RPC methods on another host, for data that only that host has: for example, what a migration of its
 * VM would send (CLUSTER.md §21). The other host answers with the same handlers as for a local request. Every member
 * may call these methods, because they change nothing.
 */

import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { Semaphore, untilAborted } from "../../../storage/queues.ts";
import type { Answerer } from "../../contract/answerer.ts";
import type { Api, ReadableMethod } from "../../contract/api.ts";
import { API_METHODS, methodOf } from "../../contract/methods.ts";
import { ApiError, controlError } from "../../errors/control-errors.ts";
import { NodeError } from "../../errors/errors.ts";
import type { Network } from "../../transport/network.ts";
import { Allowance } from "../peers/allowance.ts";
import type { Links } from "../peers/links.ts";
import { answerOn, askHost } from "../peers/request.ts";
import { knownPart } from "./command-sender.ts";
import { ErrorBody } from "./frames.ts";

export const READING_PROTOCOL = "/sojourn/reading/1.0.0";

const Question = z.strictObject({
  method: z.enum(API_METHODS.filter((method) => methodOf(method).isOpenToMembers)),
  params: z.record(z.string(), z.unknown()),
});

const Answer = z.union([z.strictObject({ result: z.unknown() }), z.strictObject({ error: ErrorBody })]);

/** Rate limit for the requests of one host. A browser that shows Sojourn's page asks less than once a second. */
const METHODS = { burst: 100, perSecond: 5 };
/** A request for a migration plan counts as this many requests, because this host must ask all others to answer it. */
const PLAN_COST = 5;

export type ReadingAnswerDeps = {
  dispatcher: Answerer;
  nameOf(host: string): string;
  /** Aborted when the daemon stops. */
  signal: AbortSignal;
};

/** Answers other hosts' requests. Call it before the network starts, like `CommandTaker.serve`. */
export function answerReading(network: Pick<Network, "handle">, deps: ReadingAnswerDeps): Promise<void> {
  const { dispatcher, nameOf, signal } = deps;
  const allowance = new Allowance(METHODS);
  return answerOn(network, { protocol: READING_PROTOCOL, question: Question }, async (peer, question) => {
    if (!allowance.take(peer, ["plan", "drain-plan"].includes(question.method) ? PLAN_COST : 1)) {
      return {
        error: controlError({ code: "CONTROL_TOO_MANY_REQUESTS", requestsMax: METHODS.burst }).toBody(),
      };
    }
    const name = nameOf(peer);
    const caller = { kind: "host", host: peer, name } as const;
    return dispatcher.answer(question, { caller, from: name, emit: () => undefined, signal });
  });
}

/** Maximum length of a row as JSON. Rows of an honest host are much shorter. */
const ROW_LENGTH_MAX = 8 << 10;

/** Whether a row from another host is small enough to keep. The result schemas do not limit text lengths. */
export function isShort(row: unknown): boolean {
  return JSON.stringify(row).length <= ROW_LENGTH_MAX;
}

/**
 * The first `status` after a start asks every host. Hundreds of handshakes at once would all time out, and would delay
 * this host's probes and leases.
 */
const DIALS_AT_ONCE = 8;

type ReaderDeps = { links: Pick<Links, "connect" | "existing">; nameOf(host: string): string };

export class FarReader {
  readonly #deps: ReaderDeps;
  readonly #dials = new Semaphore(DIALS_AT_ONCE);

  constructor(deps: ReaderDeps) {
    this.#deps = deps;
  }

  /**
   * Returns the result of the other host's method. Throws the other host's error, PEER_MISBEHAVED or
   * PEER_UNREACHABLE.
   */
  async read<M extends ReadableMethod>(
    host: string,
    question: { method: M; params: Record<string, unknown> },
    timeoutMs: number,
  ): Promise<Api[M]["result"]> {
    const { links, nameOf } = this.#deps;
    const connect: Links["connect"] = async (to, protocol, signal) =>
      links.existing(to, protocol) ??
      untilAborted(
        this.#dials.run(() => links.connect(to, protocol, signal)),
        signal,
      );
    const answer = await askHost(
      { connect },
      { host, protocol: READING_PROTOCOL },
      question,
      AbortSignal.timeout(timeoutMs),
    ).catch((error: unknown) => {
      throw new NodeError(
        "PEER_UNREACHABLE",
        { host: nameOf(host), reason: messageOf(error) },
        { cause: error },
      );
    });
    const said = Answer.safeParse(answer);
    if (!said.success) throw new NodeError("PEER_MISBEHAVED", { reason: "its answer cannot be read" });
    if ("error" in said.data) throw new ApiError(said.data.error);
    return knownPart<unknown>(methodOf(question.method).result, said.data.result) as Api[M]["result"];
  }
}
