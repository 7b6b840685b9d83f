/** Calls methods of the control API for HTTP requests, as the unix socket's server does for its clients. */

import type { ApiMethod, Caller } from "../../contract/api.ts";
import type { Dispatcher } from "../dispatch.ts";
import { CallError } from "./problem.ts";
import type { Asked, CallHow } from "./route.ts";

const REQUEST_TIMEOUT_MS = 30_000;

export type CallsDeps = {
  dispatcher: Pick<Dispatcher, "answer">;
  /** Aborted when the daemon stops. */
  stopping: AbortSignal;
};

/** `gone` is aborted when the client has gone; `from` is its address. */
export type Client = { caller: Caller; from: string; gone: AbortSignal };

export function callsFor({ dispatcher, stopping }: CallsDeps, { caller, from, gone }: Client): Asked["call"] {
  return async <M extends ApiMethod>(method: M, params: object, how: CallHow<M> = {}) => {
    const { onEvent, isDetached, until = AbortSignal.timeout(REQUEST_TIMEOUT_MS) } = how;
    const signal = isDetached ? stopping : AbortSignal.any([gone, stopping, until]);
    const emit = (event: unknown): void => onEvent?.(event as Parameters<NonNullable<typeof onEvent>>[0]);
    const answer = await dispatcher.answer({ method, params }, { caller, from, emit, signal });
    if ("error" in answer) throw new CallError(answer.error);
    return answer.result as never;
  };
}
