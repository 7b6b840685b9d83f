/** Starts the HTTP server on a free port of loopback, with the handlers that a test gives it. */

import { mkdtemp, rm } from "node:fs/promises";
import { type IncomingHttpHeaders, request } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { Dispatcher } from "../../../../node/api/dispatch.ts";
import type { Changes } from "../../../../node/api/events/changes.ts";
import { EventLog } from "../../../../node/api/events/event-log.ts";
import { HttpMeter } from "../../../../node/api/http/meter.ts";
import { HttpServer, type HttpServerOptions } from "../../../../node/api/http/server.ts";
import type { Role } from "../../../../node/api/http/sessions.ts";
import { TokenFile } from "../../../../node/api/http/token-file.ts";
import { Visitors } from "../../../../node/api/http/visitors.ts";
import { MigrationBook } from "../../../../node/api/migrations/migration-book.ts";
import type { ApiHandlers } from "../../../../node/contract/api.ts";
import { AuditLog } from "../../../../node/control/audit/audit-log.ts";
import type { MembershipChange } from "../../../../node/control/membership/host-membership.ts";
import { NO_LOG } from "../../../../node/system/log.ts";
import { handlersOf } from "../test-daemon.ts";

export type Answer = { status: number; headers: IncomingHttpHeaders; text: string; json: unknown };

export type Ask = {
  method?: string;
  headers?: Record<string, string>;
  /** The request's body. Texts and bytes are sent as they are, objects as JSON. */
  body?: unknown;
  role?: Exclude<Role, "maintain"> | "none";
};

export type TestHttp = AsyncDisposable & {
  server: HttpServer;
  changes: Changes;
  /** The server's port now; 0 while it does not listen. */
  readonly port: number;
  visitors: Visitors;
  meter: HttpMeter;
  logged: readonly unknown[];
  clock: { nowMs: number };
  tokens: Record<Exclude<Role, "maintain">, string>;
  tokenPath: string;
  migrations: MigrationBook;
  audit: AuditLog;
  /** Reports to the server that a member's state has changed. */
  member(change: MembershipChange): void;
  ask(path: string, how?: Ask): Promise<Answer>;
};

export async function startTestHttp(
  handlers: Partial<ApiHandlers>,
  { hasTokens = true, ...options }: Partial<HttpServerOptions> & { hasTokens?: boolean } = {},
): Promise<TestHttp> {
  const folder = await mkdtemp(join(tmpdir(), "sojourn-http-"));
  const clock = { nowMs: Date.parse("2026-01-02T03:04:05Z") };
  const now = (): number => clock.nowMs;
  const logged: unknown[] = [];
  const log = {
    ...NO_LOG,
    error: (message: string, fields: object = {}) => void logged.push({ message, ...fields }),
  };
  const tokenPath = join(folder, "tokens.json");
  const visitors = new Visitors({
    file: new TokenFile(tokenPath, log),
    clock: { nowMs: now, wallMs: now },
  });
  const tokens = {
    view: hasTokens ? await visitors.createToken("grafana", "view") : "",
    operate: hasTokens ? await visitors.createToken("night-shift", "operate") : "",
  };
  const audit = new AuditLog({ folder: join(folder, "audit"), log });
  await audit.open();
  const dispatcher = new Dispatcher({
    handlers: handlersOf({ members: () => [], hosts: () => [], ...handlers }),
    log,
    audit,
  });
  const migrations = new MigrationBook(now);
  const members = new Set<(change: MembershipChange) => void>();
  const listen = (): (() => void) => () => undefined;
  const eventLog = new EventLog({
    hostName: "alpha",
    membership: {
      views: () => [],
      onChange: (listener) => {
        members.add(listener);
        return listen();
      },
    },
    placements: { views: () => [], view: () => undefined, onChange: listen },
    peers: { nameOf: (host) => host },
    migrations,
    now,
  });
  eventLog.start();
  const meter = new HttpMeter();
  const parts = { hostName: "alpha", dispatcher, visitors, meter, log, audit, now, migrations, eventLog };
  const { changes } = eventLog;
  const followChanges = (listener: () => void): void => void changes.onChange(listener);
  const server = new HttpServer(
    { ...parts, followChanges, noteChange: () => changes.note() },
    { host: "127.0.0.1", port: 0, names: [], tls: undefined, ...options },
  );
  const end = async (): Promise<void> => {
    await server.stop();
    await visitors.idle();
    await audit.close();
    await rm(folder, { recursive: true });
  };
  await server.start().catch(async (error: unknown) => {
    await end();
    throw error;
  });
  const portNow = (): number => (server.url === undefined ? 0 : Number(new URL(server.url).port));
  return {
    get port() {
      return portNow();
    },
    server,
    changes,
    visitors,
    meter,
    logged,
    clock,
    tokens,
    tokenPath,
    migrations,
    audit,
    member: (change) => {
      for (const listener of members) listener(change);
    },
    ask: (path, { role = "view", ...how } = {}) => {
      const authorization = role === "none" ? {} : { authorization: `Bearer ${tokens[role]}` };
      return ask(portNow(), path, { ...how, headers: { ...authorization, ...how.headers } });
    },
    [Symbol.asyncDispose]: end,
  };
}

/**
 * Sends a request without `fetch`, which would not allow the test to choose the `Host`, the `Origin` and every
 * method.
 */
async function ask(port: number, path: string, { method = "GET", headers = {}, body }: Ask): Promise<Answer> {
  const isRaw = body === undefined || typeof body === "string" || body instanceof Uint8Array;
  const bytes = isRaw ? body : JSON.stringify(body);
  const type = isRaw ? {} : { "content-type": "application/json" };
  // Set the length of the body explicitly, because Node does not send it for every method.
  const length = bytes === undefined ? {} : { "content-length": String(Buffer.byteLength(bytes)) };
  return new Promise((resolve, reject) => {
    const sent = request(
      { port, host: "127.0.0.1", path, method, headers: { ...type, ...length, ...headers } },
      (response) => {
        text(response).then((said) => {
          // Parse only if there is a body: the answer to HEAD names a type, but has no body.
          const isJson = said !== "" && /json/.test(response.headers["content-type"] ?? "");
          const { statusCode: status = 0 } = response;
          resolve({
            status,
            headers: response.headers,
            text: said,
            json: isJson ? JSON.parse(said) : undefined,
          });
        }, reject);
      },
    );
    sent.on("error", reject);
    sent.end(bytes);
  });
}
