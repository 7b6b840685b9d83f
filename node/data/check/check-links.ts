/** Carries the requests of `requests.ts` between hosts. A channel has one request at a time. */

import { z } from "zod";
import { messageOf } from "../../../protocol/errors.ts";
import { KeyedLock, untilAborted } from "../../../storage/queues.ts";
import { versionRefusalIn, wordsOf } from "../../errors/peer-words.ts";
import type { Channel, Network } from "../../transport/network.ts";
import { BulkConnection, type BulkDeps, LinkLost } from "../transfer/connection.ts";
import {
  type Answer,
  type Answers,
  CHECK_PROTOCOL,
  DOUBTS_PROTOCOL,
  type Params,
  REQUESTS,
  type RequestType,
} from "./requests.ts";

export type LinksDeps = BulkDeps & {
  self: string;
  addressOf(host: string): Promise<string>;
  nameOf(host: string): Promise<string>;
};

type Link = { bulk: BulkConnection; channel: Channel; frames: AsyncIterator<Uint8Array> };

const Request = z.object({ type: z.enum(Object.keys(REQUESTS) as RequestType[]), params: z.unknown() });
const Failure = z.object({ failure: z.string() });

const DIAL_MS = 45_000;
/** A host that cannot be reached is not dialled again for this long, so that a check does not wait at each slice. */
const REDIAL_MS = 10 * 60_000;
const FAILURE_LENGTH_MAX = 1000;

/** Registers the handler for other hosts' check requests. Call this before the network starts. */
export async function answerChecks(network: Pick<Network, "handle">, answers: Answers): Promise<void> {
  const answer = async <Type extends RequestType>(
    type: Type,
    params: unknown,
    peer: string,
  ): Promise<unknown> => {
    const parsed = REQUESTS[type].params.safeParse(params);
    if (!parsed.success) throw new Error("the request cannot be read");
    return answers[type](parsed.data as Params<Type>, peer);
  };
  const serve: Parameters<Network["handle"]>[1] = async (channel, connection) => {
    connection.sendSteadily();
    try {
      for await (const frame of channel.frames()) {
        const { type, params } = Request.parse(decode(frame));
        const said = await answer(type, params, channel.peer).catch((error) => ({
          failure: messageOf(error),
        }));
        await channel.send(encode(said));
      }
      await channel.close();
    } catch (error) {
      // The other host closes the connection when it has what it needs.
      if ((error as { code?: string }).code !== "NETWORK_LOST") throw error;
    }
  };
  for (const protocol of [CHECK_PROTOCOL, DOUBTS_PROTOCOL]) await network.handle(protocol, serve);
}

/** One operation's connections to other hosts. Each is opened on first use. */
export class CheckLinks {
  readonly #deps: LinksDeps;
  readonly #own: Answers;
  readonly #signal: AbortSignal;
  readonly #protocol: string;
  readonly #links = new Map<string, Link>();
  readonly #lost = new Map<string, { error: LinkLost; atMs: number }>();
  readonly #locks = new KeyedLock();

  /** `own` answers the requests to this host itself. */
  constructor(deps: LinksDeps, own: Answers, signal: AbortSignal, protocol = CHECK_PROTOCOL) {
    this.#deps = deps;
    this.#protocol = protocol;
    this.#own = own;
    this.#signal = signal;
  }

  /** Throws `LinkLost` if the host does not answer. The message of each error is fit for users. */
  async ask<Type extends RequestType>(host: string, type: Type, params: Params<Type>): Promise<Answer<Type>> {
    const { self, nameOf } = this.#deps;
    this.#signal.throwIfAborted();
    if (host === self) return this.#own[type](params, self);
    const said = await this.#locks.run(host, () => this.#exchange(host, encode({ type, params })));
    const failure = Failure.safeParse(said).data?.failure.slice(0, FAILURE_LENGTH_MAX);
    const answer = REQUESTS[type].answer.safeParse(said);
    if (failure === undefined && answer.success) return answer.data as Answer<Type>;
    const name = await nameOf(host);
    throw new Error(failure === undefined ? `the answer of ${name} cannot be read` : wordsOf(name, failure));
  }

  async close(): Promise<void> {
    await Promise.all([...this.#links.values()].map(({ bulk }) => bulk.close()));
  }

  async #exchange(host: string, request: Uint8Array): Promise<unknown> {
    const lost = this.#lost.get(host);
    if (lost !== undefined && performance.now() - lost.atMs < REDIAL_MS) throw lost.error;
    const known = this.#links.get(host);
    try {
      const { bulk, channel, frames } = known ?? (await this.#dial(host));
      const signal = AbortSignal.any([this.#signal, bulk.signal]);
      await channel.send(request, signal);
      const frame = await untilAborted(frames.next(), signal);
      if (frame.done) throw new LinkLost("the connection was closed");
      return decode(frame.value);
    } catch (cause) {
      await this.#links.get(host)?.bulk.close();
      this.#links.delete(host);
      this.#signal.throwIfAborted();
      // Retrying is safe: all requests are idempotent.
      if (known !== undefined) return this.#exchange(host, request);
      const silence = `${await this.#deps.nameOf(host)} does not answer`;
      const error = new LinkLost(versionRefusalIn(cause) ?? silence, { cause });
      this.#lost.set(host, { error, atMs: performance.now() });
      throw error;
    }
  }

  async #dial(host: string): Promise<Link> {
    const signal = AbortSignal.any([this.#signal, AbortSignal.timeout(DIAL_MS)]);
    const bulk = await BulkConnection.dial(this.#deps, await this.#deps.addressOf(host), signal);
    try {
      const channel = await bulk.open(this.#protocol, signal);
      const link = { bulk, channel, frames: channel.frames() };
      this.#links.set(host, link);
      return link;
    } catch (error) {
      await bulk.close();
      throw error;
    }
  }
}

function encode(value: unknown): Uint8Array {
  return Buffer.from(JSON.stringify(value));
}

function decode(frame: Uint8Array): unknown {
  return JSON.parse(new TextDecoder().decode(frame));
}
