/**
 * A protocol of JSON requests between hosts, as one table. A row has a request's name, its parameters and its answer.
 * The types of the handlers and of the callers follow from it. A request travels as `{ ask: NAME, ...params }`.
 */

import { z } from "zod";
import type { Network } from "../../transport/network.ts";
import type { Links } from "./links.ts";
import { answerOn, askHost } from "./request.ts";

type Rows = Record<string, { params: z.ZodRawShape; answer: z.ZodType }>;
type Table<R extends Rows> = { protocol: string; rows: R };

/** The answer of a request that only succeeds or fails. */
export const NoAnswer = z.unknown();

type Frozen<T> = T extends object ? { readonly [Key in keyof T]: Frozen<T[Key]> } : T;

export type Ask<R extends Rows> = keyof R & string;
export type Params<R extends Rows, A extends Ask<R>> = Frozen<z.output<z.ZodObject<R[A]["params"]>>>;
export type Answered<R extends Rows, A extends Ask<R>> = z.output<R[A]["answer"]>;
export type Question = { ask: string };

export type Handlers<R extends Rows> = {
  [A in Ask<R>]: (params: Params<R, A>, peer: string) => Promise<Frozen<Answered<R, A>>>;
};

/** Returns the schema of all requests of a table. It refuses unknown names and unknown parameters. */
export function questionOf(rows: Rows): z.ZodType<Question> {
  const [first, ...others] = Object.entries(rows).map(([ask, { params }]) =>
    z.strictObject({ ask: z.literal(ask), ...params }),
  );
  return z.discriminatedUnion("ask", [first!, ...others]);
}

/** Calls the handler of a question that has passed `questionOf`. */
export function dispatch<R extends Rows>(
  handlers: Handlers<R>,
  peer: string,
  { ask, ...params }: Question,
): Promise<unknown> {
  return handlers[ask as Ask<R>](params as never, peer);
}

/** Answers other hosts' requests. An invalid request gets an error as its answer. */
export function serveTable<R extends Rows>(
  network: Pick<Network, "handle">,
  { protocol, rows }: Table<R>,
  handlers: NoInfer<Handlers<R>>,
): Promise<void> {
  return answerOn(network, { protocol, question: questionOf(rows) }, (peer, question) =>
    dispatch<R>(handlers, peer, question),
  );
}

/** Sends a request with `send`, and checks the answer. */
export async function askWith<R extends Rows, A extends Ask<R>>(
  send: (question: Question) => Promise<unknown>,
  { rows, ask, params }: { rows: R; ask: A; params: Params<R, A> },
): Promise<Answered<R, A>> {
  return rows[ask]!.answer.parse(await send({ ask, ...(params as object) })) as Answered<R, A>;
}

/** Rejects with a HostRefusal, when the host cannot be reached, or if its answer is invalid. */
export type Asker<R extends Rows, Limit = AbortSignal> = <A extends Ask<R>>(
  host: string,
  ask: A,
  params: Params<R, A>,
  limit: Limit,
) => Promise<Answered<R, A>>;

export function askerOf<R extends Rows>(
  links: Pick<Links, "connect">,
  { protocol, rows }: Table<R>,
): Asker<R> {
  return (host, ask, params, signal) =>
    askWith((question) => askHost(links, { host, protocol }, question, signal), { rows, ask, params });
}
