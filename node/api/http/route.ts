/**
 * One route of the HTTP interface. The router, the check of the request, the required role and the OpenAPI
 * description are all made from it.
 */

import { z } from "zod";
import { NAME_LENGTH_MAX } from "../../../protocol/limits.ts";
import type { Api, ApiEvent, ApiMethod } from "../../contract/api.ts";

export type Verb = "get" | "post" | "put" | "delete";

/** The request, in the form in which a route's handler gets it. */
export type Asked<Query = unknown, Body = unknown> = {
  path: Readonly<Record<string, string>>;
  query: Query;
  body: Body;
  /** The token that came with the request; empty if the route needs none. */
  token: string;
  /** The client's address. */
  from: string;
  header(name: string): string | undefined;
  /** Calls a method of the control API on behalf of the visitor. Throws a CallError. */
  call<M extends ApiMethod>(method: M, params: Api[M]["params"], how?: CallHow<M>): Promise<Api[M]["result"]>;
};

/**
 * `isDetached`: the method continues after the client has gone. `until`: a signal that ends the call, in place of the
 * usual time limit.
 */
export type CallHow<M extends ApiMethod> = {
  onEvent?(event: ApiEvent<M>): void;
  isDetached?: boolean;
  until?: AbortSignal;
};

/** A handler's answer. `body` is sent as JSON, `text` without changes. */
export type Reply = {
  status: number;
  body?: unknown;
  text?: string | ReadableStream;
  headers?: Record<string, string>;
};

export type Route = {
  verb: Verb;
  /** The path below `/api/v1`. `{domain}` matches one part of a path, and the handler gets it under that name. */
  path: string;
  /** The role that a visitor needs. `none`: the route needs no token. */
  role: "none" | "view" | "operate" | "maintain";
  summary: string;
  query?: z.ZodObject;
  body?: z.ZodType;
  answers: Readonly<Record<number, z.ZodType | undefined>>;
  run(asked: Asked): Promise<Reply>;
};

const NONE = z.strictObject({});

/** Makes a route. Its handler gets `query` and `body` with the types of their schemas. */
export function route<Query extends z.ZodObject = typeof NONE, Body extends z.ZodType = z.ZodUndefined>(
  line: Omit<Route, "query" | "body" | "run"> & {
    query?: Query;
    body?: Body;
    run(asked: Asked<z.output<Query>, z.output<Body>>): Promise<Reply>;
  },
): Route {
  return line as unknown as Route;
}

/** The part of a path that names a VM, a host or a migration, by its id or its name. */
export const PathPart = z
  .string()
  .min(1)
  .max(NAME_LENGTH_MAX)
  .regex(/^\P{Cc}+$/u, "has control characters");

export const QueryCount = z
  .string()
  .regex(/^\d{1,15}$/, "must be a number")
  .transform(Number);
