/**
 * Answers HTTP requests. Checks where a request comes from, who sends it and what it contains, then calls the route
 * that matches it. The order of the checks is a part of the interface.
 */

import { randomUUID } from "node:crypto";
import type { IncomingMessage } from "node:http";
import type { HttpBindings } from "@hono/node-server";
import { type Context, Hono } from "hono";
import { z } from "zod";
import { explainIssues } from "../../../protocol/issue-words.ts";
import { failedEnding } from "../../contract/audited-calls.ts";
import { callerName } from "../../contract/caller-name.ts";
import { escapedJson } from "../../system/escaped-json.ts";
import type { Log } from "../../system/log.ts";
import type { DispatcherDeps } from "../dispatch.ts";
import { type CallsDeps, callsFor } from "./calls.ts";
import type { HttpMeter } from "./meter.ts";
import { metricsRoute } from "./metrics-route.ts";
import { servePage } from "./page-files.ts";
import { HttpError, problemOf, problemResponse } from "./problem.ts";
import { isOurHost, isOurOrigin } from "./request-checks.ts";
import { PathPart, type Reply, type Route } from "./route.ts";
import type { Visitor } from "./sessions.ts";
import type { Visitors } from "./visitors.ts";

const BODY_SIZE_MAX = 64 << 10;

export type AppDeps = CallsDeps & {
  routes: readonly Route[];
  visitors: Visitors;
  meter: HttpMeter;
  /** Further host names under which browsers reach this server, for example the name of a proxy in front of it. */
  names: readonly string[];
  log: Pick<Log, "error">;
  audit: DispatcherDeps["audit"];
  /** Returns the description of the interface in OpenAPI, as JSON. */
  description(): string;
};

export type App = Hono<{ Bindings: HttpBindings }>;
type Asking = Context<{ Bindings: HttpBindings }>;

export const API_PATH = "/api/v1";
/** Most requests that are carried out at a time. A browser with the page open needs only a few. */
const REQUESTS_MAX = 64;

/**
 * Response headers that protect the page: it loads scripts, styles and pictures from this server only, and other
 * sites can neither show it in a frame nor control its window.
 */
const HEADERS: Readonly<Record<string, string>> = {
  "content-security-policy":
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; " +
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
  "x-content-type-options": "nosniff",
  "referrer-policy": "no-referrer",
  "cross-origin-opener-policy": "same-origin",
  "cross-origin-resource-policy": "same-origin",
};

const NOBODY: Visitor = { caller: { kind: "token", name: "none" }, role: "view" };

export function httpApp(deps: AppDeps): App {
  const app: App = new Hono();
  const { meter } = deps;
  app.use(async (c, next) => {
    await next();
    for (const [name, value] of Object.entries(HEADERS)) c.res.headers.set(name, value);
    if (!c.res.headers.has("cache-control")) c.res.headers.set("cache-control", "no-store");
    meter.answered(c.res.status);
  });
  app.use(async (c, next) => {
    checkSource(c, deps);
    if (meter.running >= REQUESTS_MAX)
      throw meter.refused(
        "limit",
        new HttpError("HTTP_BUSY", "the server has too many requests; try again soon"),
      );
    meter.running += 1;
    try {
      await next();
    } finally {
      meter.running -= 1;
    }
  });
  app.onError((error) => {
    const instance = `/requests/${randomUUID()}`;
    const problem = problemOf(error, instance);
    if (problem.status === 500) deps.log.error("an HTTP request failed", { instance, error });
    return problemResponse(problem, error instanceof NoSuchMethod ? { allow: error.allow } : {});
  });
  app.notFound(() => {
    throw new HttpError("HTTP_NOT_FOUND", "there is nothing at this address");
  });
  servePage(app);
  app.get("/healthz", (c) => c.text("ok\n"));
  app.get("/openapi.json", (c) => c.body(deps.description(), 200, { "content-type": "application/json" }));
  app.get("/metrics", (c) => answer(c, [metricsRoute(meter)], deps));
  for (const [path, lines] of Map.groupBy(deps.routes, ({ path }) => path)) {
    app.all(`${API_PATH}${path.replaceAll(/\{(\w+)\}/g, ":$1")}`, (c) => answer(c, lines, deps));
  }
  app.all(`${API_PATH}/*`, (c) => {
    visitorOf(c, deps);
    return c.notFound();
  });
  return app;
}

function checkSource(c: Asking, { names, meter }: AppDeps): void {
  const { headers, method } = c.env.incoming;
  const { host, origin } = headers;
  if (!isOurHost(host, names)) {
    const remedy = "use localhost, or add the name to http.names in config.json";
    throw meter.refused(
      "host",
      new HttpError("HTTP_HOST", "this server does not accept the host name in the request", remedy),
    );
  }
  // Requests that come from pages of other sites are refused, with one exception: other sites may link to the page
  // itself. It shows nothing until the visitor signs in.
  if (c.req.path === "/" && method === "GET") return;
  const site = headers["sec-fetch-site"];
  if (isOurOrigin({ site: Array.isArray(site) ? "several" : site, origin, host })) return;
  throw meter.refused(
    "origin",
    new HttpError("HTTP_ORIGIN", "the request comes from a page of another site"),
  );
}

/** Returns the visitor to whom the request's token belongs. Throws HTTP_TOKEN, HTTP_TOKENS_WRONG. */
function visitorOf(c: Asking, { visitors, meter }: AppDeps): Visitor {
  const token = tokenOf(c);
  const visitor = token === "" ? undefined : visitors.find(token);
  if (visitor !== undefined) return visitor;
  const remedy = "`sojourn ui` opens the page; `sojourn token create NAME` makes a token for a program";
  const error =
    token !== "" && visitors.isFlooded
      ? new HttpError("HTTP_TOKENS_WRONG", "too many wrong tokens; wait a second")
      : new HttpError(
          "HTTP_TOKEN",
          token === "" ? "the request has no token" : "the token is not valid",
          remedy,
        );
  throw meter.refused("token", error);
}

function tokenOf(c: Asking): string {
  return /^Bearer ([\w-]{1,256})$/i.exec(c.env.incoming.headers.authorization ?? "")?.[1] ?? "";
}

/** Each role includes those before it. */
const ROLES: readonly Route["role"][] = ["none", "view", "operate", "maintain"];

async function answer(c: Asking, lines: readonly Route[], deps: AppDeps): Promise<Response> {
  const isOpen = lines.every(({ role }) => role === "none");
  const visitor = isOpen ? NOBODY : visitorOf(c, deps);
  const verb = c.req.method === "HEAD" ? "get" : c.req.method.toLowerCase();
  const line = lines.find((each) => each.verb === verb);
  if (line === undefined) throw new NoSuchMethod(lines);
  if (ROLES.indexOf(visitor.role) < ROLES.indexOf(line.role)) {
    const remedy = `${line.role === "maintain" ? "`sojourn ui --maintain`" : "`sojourn ui`"}, or a token of the role ${line.role}, may do this`;
    const error = new HttpError(
      "HTTP_ROLE",
      `${callerName(visitor.caller)} has the role ${visitor.role}`,
      remedy,
    );
    recordRefused(c, { line, visitor, error }, deps.audit);
    throw deps.meter.refused("role", error);
  }
  const path = c.req.param() as Record<string, string>;
  for (const part of Object.values(path)) check(PathPart, part, "the address");
  const query = check(line.query ?? z.strictObject({}), queryOf(c), "the query");
  const body = line.body === undefined ? undefined : check(line.body, await bodyOf(c, deps), "the body");
  const from = addressOf(c);
  const call = callsFor(deps, { caller: visitor.caller, from, gone: c.req.raw.signal });
  const header = (name: string): string | undefined => c.req.header(name);
  return responseOf(await line.run({ path, query, body, token: tokenOf(c), from, header, call }));
}

type RefusedChange = { line: Route; visitor: Visitor; error: HttpError };

/** Records in the audit log that a visitor with the role `view` has asked for a change, and was refused. */
function recordRefused(c: Asking, { line, visitor, error }: RefusedChange, audit: AppDeps["audit"]): void {
  const domain = PathPart.safeParse(c.req.param("domain"));
  const asked = {
    at: new Date().toISOString(),
    caller: visitor.caller,
    from: addressOf(c),
    change: `${line.verb.toUpperCase()} ${line.path}`,
    ...(domain.success && { domain: domain.data }),
  };
  audit.begin(asked)(failedEnding(error));
}

function addressOf(c: Asking): string {
  return c.env.incoming.socket.remoteAddress ?? "unknown";
}

/** Reads the body. Meanwhile the request does not count as running: a slow client must not keep others out. */
async function bodyOf(c: Asking, { meter }: AppDeps): Promise<unknown> {
  meter.running -= 1;
  try {
    return await readJson(c.env.incoming);
  } finally {
    meter.running += 1;
  }
}

function responseOf({ status, body, text, headers = {} }: Reply): Response {
  if (text !== undefined) return new Response(text, { status, headers });
  const type = body === undefined ? {} : { "content-type": "application/json" };
  return new Response(body === undefined ? null : escapedJson(body), {
    status,
    headers: { ...type, ...headers },
  });
}

/** Returns the query's parameters. If one is given twice, its value becomes a list, which the schemas then refuse. */
function queryOf(c: Asking): Record<string, unknown> {
  const entries = Object.entries(c.req.queries());
  return Object.fromEntries(entries.map(([key, values]) => [key, values?.length === 1 ? values[0] : values]));
}

function check<Schema extends z.ZodType>(schema: Schema, value: unknown, what: string): z.output<Schema> {
  const parsed = schema.safeParse(value);
  if (parsed.success) return parsed.data;
  throw new HttpError(
    "HTTP_REQUEST",
    `${what}: ${explainIssues(parsed.error)}`,
    "see /openapi.json for the valid requests",
  );
}

class NoSuchMethod extends HttpError {
  readonly allow: string;

  constructor(lines: readonly Route[]) {
    const allow = lines.map(({ verb }) => verb.toUpperCase()).join(", ");
    super("HTTP_METHOD", `the allowed methods are ${allow}`);
    this.allow = allow;
  }
}

/** Reads a JSON body of at most 64 KiB. Throws HTTP_BODY_TYPE, HTTP_BODY_LARGE, HTTP_REQUEST. */
async function readJson(incoming: IncomingMessage): Promise<unknown> {
  const { headers } = incoming;
  const type = headers["content-type"] ?? "";
  const isJson = /^application\/json\s*(?:;\s*charset="?utf-8"?\s*)?$/i.test(type);
  if (!isJson || headers["content-encoding"] !== undefined) {
    throw new HttpError(
      "HTTP_BODY_TYPE",
      "send it as Content-Type: application/json, in UTF-8, not compressed",
    );
  }
  const bytes = await read(incoming);
  try {
    return JSON.parse(new TextDecoder("utf-8", { fatal: true }).decode(bytes));
  } catch {
    throw new HttpError("HTTP_REQUEST", "the body is not JSON in UTF-8");
  }
}

/**
 * Reads the whole body. If the body is too large, reads the rest of it, too, and throws it away. If the server closed
 * the connection while the client still sends, the client could miss the answer.
 */
function read(incoming: IncomingMessage): Promise<Buffer> {
  return new Promise((resolve, reject) => {
    const chunks: Buffer[] = [];
    let sizeBytes = 0;
    incoming.on("data", (chunk: Buffer) => {
      sizeBytes += chunk.length;
      if (sizeBytes <= BODY_SIZE_MAX) chunks.push(chunk);
      else reject(new HttpError("HTTP_BODY_LARGE", `the body may have at most ${BODY_SIZE_MAX} bytes`));
    });
    incoming.once("end", () => resolve(Buffer.concat(chunks)));
    const cutShort = (): void => reject(new HttpError("HTTP_REQUEST", "the body ended early"));
    if (incoming.destroyed) cutShort();
    else incoming.once("close", cutShort);
  });
}
