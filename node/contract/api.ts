/**
 * The control API: every method of the daemon's local socket, with its parameters, result and events. The command line,
 * the HTTP interface and the tests are its clients.
 *
 * The schemas are in `methods/` and `schemas/`; this file has their types, and loads none of them.
 */

import type { z } from "zod";
import type { ApiErrorBody } from "../errors/control-errors.ts";
import type { METHODS } from "./methods.ts";
import type { Caller } from "./schemas/audit.ts";

export type { BandwidthRule } from "./fields.ts";
export type { CreateParams, SetParams, VbdRequest } from "./methods/domains.ts";
export type { MigrateOptions } from "./methods/migrations.ts";
export type * from "./schemas/access.ts";
export type * from "./schemas/audit.ts";
export type * from "./schemas/backup-schedules.ts";
export type * from "./schemas/backups.ts";
export type * from "./schemas/checks.ts";
export type * from "./schemas/cluster.ts";
export type * from "./schemas/commands.ts";
export type * from "./schemas/custody.ts";
export type * from "./schemas/domains.ts";
export type * from "./schemas/drain.ts";
export type * from "./schemas/export.ts";
export type * from "./schemas/failover.ts";
export type * from "./schemas/hosts.ts";
export type * from "./schemas/http.ts";
export type * from "./schemas/labels.ts";
export type * from "./schemas/maintain.ts";
export type * from "./schemas/metrics.ts";
export type * from "./schemas/migrations.ts";
export type * from "./schemas/networks.ts";
export type * from "./schemas/records.ts";
export type * from "./schemas/replication.ts";
export type * from "./schemas/status.ts";
export type * from "./schemas/trials.ts";
export type * from "./schemas/vbd-map.ts";
export type { ApiErrorBody };

type Methods = typeof METHODS;

/** All methods of the control API. */
export type Api = {
  [M in keyof Methods]: {
    params: z.output<Methods[M]["params"]>;
    result: z.output<Methods[M]["result"]>;
  };
};

export type ApiMethod = keyof Api;
export type ApiEvent<M extends ApiMethod> = Methods[M] extends { event: infer Event }
  ? z.output<Event>
  : never;

/** The methods that a host answers for every member of the cluster. */
export type ReadableMethod = {
  [M in ApiMethod]: Methods[M] extends { isOpenToMembers: true } ? M : never;
}[ApiMethod];

/** The context that a handler gets besides its parameters: the caller, and a way to emit events. */
export type ApiCall<M extends ApiMethod> = {
  caller: Caller;
  /** Sends an event to the client. If the client reads too slowly, events are left out, but never the result. */
  emit(event: ApiEvent<M>): void;
  /** Aborted when the client has gone or the server stops, so the result is no longer needed. */
  signal: AbortSignal;
  /** The host on which the user wants the method carried out, by its name or id. */
  onHost?: string;
  /** Tells the client and the audit log that another host carries the method out. */
  forwardedTo?(host: NamedHost): void;
};

export type NamedHost = { host: string; hostName: string };

export type ApiHandlers = {
  [M in ApiMethod]: (
    params: Api[M]["params"],
    call: ApiCall<M>,
  ) => Api[M]["result"] | Promise<Api[M]["result"]>;
};

/** Longest request line that the daemon reads, in bytes. Answers may be longer. */
export const REQUEST_LINE_SIZE_MAX = 1 << 20;

/**
 * A request from the client, as one line of JSON. `onHost` is among the parameters, so a daemon that does not know it
 * refuses the request, and does not carry it out on the wrong host.
 */
export type ApiRequest = { id: number; method: string; params: unknown };

/**
 * The daemon's answer, one line of JSON each: any number of events, then a result or an error. `forwardedTo`: the other
 * host that makes the change.
 */
export type ApiResponse =
  | { id: number; forwardedTo?: NamedHost; event: unknown }
  | { id: number; forwardedTo?: NamedHost; result: unknown }
  | { id: number; forwardedTo?: NamedHost; error: ApiErrorBody }
  /** An error without an id: the server could not read the request, and closes the connection. */
  | { id: null; error: ApiErrorBody };
