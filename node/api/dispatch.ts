/**
 * Answers requests to the control API, whether they come by the unix socket or by HTTP. Checks the method and its
 * parameters, calls the handler, records a change in the audit log, and turns an exception into an error for the
 * client. The code for each transport reads the requests, finds out who sends them, and writes the answers.
 */

import { explainIssues } from "../../protocol/issue-words.ts";
import type { Answer, Answerer, Call, Client } from "../contract/answerer.ts";
import type {
  Api,
  ApiCall,
  ApiErrorBody,
  ApiHandlers,
  ApiMethod,
  AskedChange,
  NamedHost,
} from "../contract/api.ts";
import { type ChangeEnding, changeOf, doneEnding, failedEnding } from "../contract/audited-calls.ts";
import { callerKey } from "../contract/caller-name.ts";
import { isApiMethod, isForwardedByContract, METHODS } from "../contract/methods.ts";
import { Allowance } from "../control/peers/allowance.ts";
import { controlError } from "../errors/control-errors.ts";
import { nodeErrorOf } from "../errors/told-errors.ts";
import type { Log } from "../system/log.ts";

/**
 * Rate limit for the changes that one caller requests over the network. Each change goes into the audit log, so one
 * caller could otherwise push all other entries out of it.
 */
const CHANGES = { burst: 5000, perSecond: 1 };

export type DispatcherDeps = {
  handlers: ApiHandlers;
  log: Pick<Log, "error">;
  /** The audit log. `begin` notes that a change begins, and returns the function that records how it ended. */
  audit: { begin(asked: AskedChange): (ending: ChangeEnding) => void };
};

export class Dispatcher implements Answerer {
  readonly #handlers: ApiHandlers;
  readonly #log: DispatcherDeps["log"];
  readonly #audit: DispatcherDeps["audit"];
  readonly #changes = new Allowance(CHANGES);

  constructor({ handlers, log, audit }: DispatcherDeps) {
    this.#handlers = handlers;
    this.#log = log;
    this.#audit = audit;
  }

  async answer({ method, params }: Call, client: Client): Promise<Answer> {
    try {
      if (!isApiMethod(method)) throw controlError({ code: "CONTROL_UNKNOWN_METHOD", method });
      return { result: await this.#call(method, params, client) };
    } catch (cause) {
      const error = errorBodyOf(cause);
      if (error.code === "INTERNAL") this.#log.error("control handler failed", { method, error: cause });
      return { error };
    }
  }

  /** Waits for the method's result, but only as long as the client waits. */
  async #call(method: ApiMethod, params: unknown, client: Client): Promise<unknown> {
    const { signal } = client;
    const stopped = Promise.withResolvers<never>();
    const onAbort = (): void => stopped.reject(controlError({ code: "CONTROL_STOPPING", method }));
    signal.addEventListener("abort", onAbort, { once: true });
    try {
      return await Promise.race([this.#recorded(method, params, client), stopped.promise]);
    } finally {
      signal.removeEventListener("abort", onAbort);
    }
  }

  /** Runs the method. If the method changes something, the audit log gets the result, even if the client has gone. */
  async #recorded(method: ApiMethod, given: unknown, client: Client): Promise<unknown> {
    const { params, onHost } = splitOnHost(method, given ?? {}, client);
    const parsed = METHODS[method].params.safeParse(params);
    const asked = changeOf(parsed.success ? { method, params: parsed.data } : { method }, client);
    const record = asked && this.#audit.begin(asked);
    let where: Partial<ChangeEnding> = {};
    const forwardedTo = (host: NamedHost): void => {
      if (asked === undefined) return;
      where = { parameters: { ...asked.parameters, onHost: host.hostName } };
      client.onForwarded?.(host);
    };
    try {
      client.permit?.(method);
      const isFromNetwork = asked !== undefined && client.from !== "local";
      if (isFromNetwork && !this.#changes.take(callerKey(client.caller))) {
        throw controlError({ code: "CONTROL_TOO_MANY_REQUESTS", requestsMax: CHANGES.burst });
      }
      if (!parsed.success) {
        throw controlError({ code: "CONTROL_BAD_PARAMS", method, reason: explainIssues(parsed.error) });
      }
      const { caller, emit, userLeft } = client;
      const signal = userLeft === undefined ? client.signal : AbortSignal.any([client.signal, userLeft]);
      const call = { caller, emit, signal, forwardedTo, ...(onHost !== undefined && { onHost }) };
      const result = await this.#run(method, parsed.data, call);
      record?.({ ...where, ...doneEnding(result) });
      return result;
    } catch (cause) {
      record?.({ ...where, ...failedEnding(errorBodyOf(cause)) });
      throw cause;
    }
  }

  async #run<M extends ApiMethod>(method: M, params: Api[M]["params"], call: ApiCall<M>): Promise<unknown> {
    return this.#handlers[method](params, call);
  }
}

/**
 * Takes `onHost` out of the parameters. Only a user of this host may name a host. For other callers it stays, and the
 * method's schema refuses it.
 */
function splitOnHost(
  method: ApiMethod,
  given: unknown,
  { caller }: Client,
): { params: unknown; onHost?: string } {
  const { onHost, ...params } = given as { onHost?: unknown };
  const isNamed = typeof onHost === "string" && caller.kind === "user" && isForwardedByContract(method);
  return isNamed ? { params, onHost } : { params: given };
}

function errorBodyOf(cause: unknown): ApiErrorBody {
  const body = nodeErrorOf(cause).toBody();
  return body.detail === undefined ? body : { ...body, detail: plainJson(body.detail) };
}

/**
 * Turns an error's details into plain JSON. They may hold bigints (block numbers), and a value that JSON cannot hold
 * must not hide the error itself.
 */
function plainJson(detail: object): Record<string, unknown> {
  try {
    return JSON.parse(
      JSON.stringify(detail, (_, value) => (typeof value === "bigint" ? String(value) : value)),
    );
  } catch {
    return {};
  }
}
