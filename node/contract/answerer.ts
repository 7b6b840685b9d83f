/** How a transport (the unix socket, HTTP, another host's connection) hands a request to the daemon. */

import type { ApiErrorBody, ApiMethod, Caller, NamedHost } from "./api.ts";

export type Call = { method: string; params: unknown };

/** The client that sent a request, whichever transport it used. */
export type Client = {
  caller: Caller;
  /** The client's address; `local` for the control socket. */
  from: string;
  /**
   * Throws if this caller may not call the method. If the method would change something, the audit log records the
   * refusal.
   */
  permit?(method: ApiMethod): void;
  /**
   * Sends an event to the client before the answer. The event may be dropped, for example if the client reads too
   * slowly.
   */
  emit(event: unknown): void;
  /**
   * Aborted when the client has gone, or the daemon stops. Work that the handler started in other processes continues.
   */
  signal: AbortSignal;
  /** Aborted when the user of a forwarded command has gone. The user's host still waits for the answer. */
  userLeft?: AbortSignal;
  /** Called before a change is sent to another host. */
  onForwarded?(host: NamedHost): void;
};

export type Answer = { result: unknown } | { error: ApiErrorBody };

export type Answerer = {
  /** Carries out a request. Never rejects: a failure becomes an error in the answer. */
  answer(call: Call, client: Client): Promise<Answer>;
};
