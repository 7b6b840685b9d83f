/**
 * A client of a daemon that also checks the daemon: it compares each answer with the schema that the control API has
 * for it.
 */

import type { z } from "zod";
import type { Api, ApiEvent, ApiMethod } from "../../node/contract/api.ts";
import { type CallOptions, ControlClient } from "../../node/contract/client.ts";
import { methodOf } from "../../node/contract/methods.ts";

export class CheckedClient {
  readonly #client: ControlClient;

  private constructor(client: ControlClient) {
    this.#client = client;
  }

  static async connect(options: { socketPath: string; signal?: AbortSignal }): Promise<CheckedClient> {
    return new CheckedClient(await ControlClient.connect(options));
  }

  /** Calls a method. Also rejects if the daemon's answer, or one of its events, does not fit its schema. */
  async call<M extends ApiMethod>(
    method: M,
    params: Api[M]["params"],
    { onEvent, ...options }: CallOptions<M> = {},
  ): Promise<Api[M]["result"]> {
    const result = await this.#client.call(method, params, {
      ...options,
      onEvent: (event: ApiEvent<M>) => {
        check(`an event of ${method}`, methodOf(method).event, event);
        onEvent?.(event);
      },
    });
    check(`the result of ${method}`, methodOf(method).result, result);
    return result;
  }

  close(): Promise<void> {
    return this.#client.close();
  }
}

function check(what: string, schema: z.ZodType | undefined, value: unknown): void {
  const parsed = schema?.safeParse(value);
  if (parsed?.success) return;
  const issues = parsed?.error.issues.map(({ path, message }) => `${path.join(".")}: ${message}`);
  throw new Error(`${what} is not as node/contract/ says: ${issues?.join("; ") ?? "it has no schema"}`);
}
