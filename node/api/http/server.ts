/**
 * The HTTP server of this host, for browsers, scripts and Prometheus. It runs in the control process. That process
 * also answers probes and handovers, so the server limits how much work its clients can cause.
 */

import { createServer as createPlainServer, type RequestListener, type Server } from "node:http";
import { createServer as createTlsServer } from "node:https";
import type { AddressInfo } from "node:net";
import { getRequestListener } from "@hono/node-server";
import { NodeError } from "../../errors/errors.ts";
import { listening } from "../../system/listening.ts";
import type { Log } from "../../system/log.ts";
import type { DispatcherDeps } from "../dispatch.ts";
import type { EventLog } from "../events/event-log.ts";
import type { MigrationBook } from "../migrations/migration-book.ts";
import { API_PATH, type AppDeps, httpApp } from "./app.ts";
import { backupRoutes } from "./backups.ts";
import { callsFor } from "./calls.ts";
import { checkRoutes } from "./checks.ts";
import { commandRoutes } from "./commands.ts";
import { limitConnections } from "./connections.ts";
import { drainRoutes } from "./drains.ts";
import { Feed, type FeedDeps } from "./feed.ts";
import { maintenanceRoutes } from "./maintenance.ts";
import { networkRoutes } from "./networks.ts";
import { openApi } from "./openapi.ts";
import { HttpError, problemOf, problemResponse } from "./problem.ts";
import { readingRoutes } from "./reading.ts";
import { replicationRoutes } from "./replication.ts";
import { isOurHost } from "./request-checks.ts";
import { sessionRoutes } from "./session-routes.ts";
import { watchedKeyPair } from "./tls.ts";

export type HttpServerDeps = Pick<AppDeps, "dispatcher" | "visitors" | "meter"> & {
  eventLog: EventLog;
  followChanges: FeedDeps["followChanges"];
  /** Notes a change that is neither a command nor a record. */
  noteChange(): void;
  migrations: MigrationBook;
  hostName: string;
  /** The audit log, for sign-ins and refused requests. All other changes are recorded by the dispatcher. */
  audit: DispatcherDeps["audit"];
  log: Log;
  now(): number;
};

export type HttpServerOptions = {
  host: string;
  port: number;
  names: readonly string[];
  tls: { certificate: string; key: string } | undefined;
  handshakeTimeoutMs?: number;
  /**
   * Set if a process of the same user holds the port while the daemon is down (held-port.ts). `renew` is called when the
   * server has its port, which may be a new one.
   */
  holder?: { renew(): void } | undefined;
};

const HEADERS_SIZE_MAX = 16 << 10;
const HANDSHAKE_TIMEOUT_MS = 10_000;
const HEADERS_TIMEOUT_MS = 10_000;
const REQUEST_TIMEOUT_MS = 30_000;

/** After this time the server tries again to get its port, if another program had it. */
const PORT_AGAIN_MS = 2_000;

const LIMITS = {
  maxHeaderSize: HEADERS_SIZE_MAX,
  headersTimeout: HEADERS_TIMEOUT_MS,
  requestTimeout: REQUEST_TIMEOUT_MS,
  connectionsCheckingInterval: 5_000,
};

export class HttpServer {
  readonly #server: Server;
  readonly #log: Log;
  readonly #options: HttpServerOptions;
  readonly #stopping = new AbortController();
  readonly #unwatch: () => void;
  readonly #hasTokens: () => boolean;
  #takenAddress: string | undefined;
  #trying: NodeJS.Timeout | undefined;

  constructor(
    { hostName, now, log, eventLog, migrations, audit, ...deps }: HttpServerDeps,
    options: HttpServerOptions,
  ) {
    const { names, tls } = options;
    for (const name of names) {
      if (!isOurHost(name, [name]))
        log.warn("an entry of http.names is not a valid host name, so no browser can use it", { name });
    }
    const { signal: stopping } = this.#stopping;
    const caller = { kind: "token", name: "the event stream" } as const;
    const call = callsFor({ ...deps, stopping }, { caller, from: "local", gone: stopping });
    const routes = [
      ...readingRoutes({ hostName, now }),
      ...commandRoutes({ apiPath: API_PATH }),
      ...checkRoutes(),
      ...maintenanceRoutes(),
      ...replicationRoutes({ hostName, now }),
      ...backupRoutes(),
      ...networkRoutes(),
      ...drainRoutes({ hostName, apiPath: API_PATH, now, noteChange: deps.noteChange }),
      new Feed({
        eventLog,
        migrations,
        followChanges: deps.followChanges,
        visitors: deps.visitors,
        meter: deps.meter,
        stopping,
        call,
      }).route(),
      ...sessionRoutes({ visitors: deps.visitors, audit }),
    ];
    let description: string | undefined;
    const app = httpApp({
      ...deps,
      routes,
      names,
      log,
      audit,
      stopping,
      description: () => (description ??= JSON.stringify(openApi(routes, API_PATH))),
    });
    const listener = getRequestListener(app.fetch as Parameters<typeof getRequestListener>[0], {
      overrideGlobalObjects: false,
      // If a request's body was refused, let Node read the rest of the body. If the connection were closed instead,
      // the client could miss the answer.
      autoCleanupIncoming: false,
      // Called when the request's first line or its headers contain no valid address.
      errorHandler: () =>
        problemResponse(problemOf(new HttpError("HTTP_REQUEST", "the request cannot be parsed"), "/")),
    }) as RequestListener;
    this.#hasTokens = () => deps.visitors.tokens().length > 0;
    this.#log = log;
    this.#options = options;
    if (tls === undefined) {
      this.#server = createPlainServer(LIMITS, listener);
      this.#unwatch = () => undefined;
    } else {
      const { handshakeTimeoutMs: handshakeTimeout = HANDSHAKE_TIMEOUT_MS } = options;
      const server = createTlsServer({ ...LIMITS, handshakeTimeout, minVersion: "TLSv1.2" }, listener);
      this.#unwatch = watchedKeyPair(tls, { log, use: (pair) => server.setSecureContext(pair) });
      this.#server = server;
    }
    limitConnections(this.#server);
  }

  /** The address for a browser on this machine; undefined while the server does not listen. */
  get url(): string | undefined {
    const address = this.#server.address() as AddressInfo | null;
    if (address === null) return undefined;
    const { names, tls, host } = this.#options;
    const name =
      names[0] !== undefined && tls !== undefined ? names[0] : host.includes(":") ? `[${host}]` : host;
    return `${tls === undefined ? "http" : "https"}://${name}:${address.port}/`;
  }

  /** The configured address if another program occupies the port; otherwise undefined. */
  get takenAddress(): string | undefined {
    return this.#takenAddress;
  }

  /**
   * Listens on the configured port, or on any free port if that one is in use. Exception: if API tokens exist, the
   * server stays off until its port is free. Clients would be sending their tokens to another program, and the outage
   * makes the operator notice. The daemon starts in either case.
   */
  async start(): Promise<void> {
    const { host, port } = this.#options;
    if (await this.#listen(port)) return;
    this.#takenAddress = `${host.includes(":") ? `[${host}]` : host}:${port}`;
    const fields = { address: this.#takenAddress };
    if (this.#hasTokens())
      this.#log.error(
        "another program uses the port of the HTTP interface, which stays off until the port is free",
        fields,
      );
    else {
      await this.#listen(0);
      this.#log.warn("another program has the port of the HTTP interface", { ...fields, now: this.url });
    }
    this.#tryLater();
  }

  #tryLater(): void {
    this.#trying = setTimeout(async () => {
      if (await this.#tryAgain()) this.#takenAddress = undefined;
      else if (!this.#stopping.signal.aborted) this.#tryLater();
    }, PORT_AGAIN_MS).unref();
  }

  /** Tries again to listen on the configured port. Returns whether the server has it now. */
  async #tryAgain(): Promise<boolean> {
    if (this.#server.listening) {
      if (!this.#hasTokens()) return false;
      this.#server.close();
      this.#log.error(
        "the HTTP interface stays off until its configured port is free, because an API token exists now",
        {},
      );
    }
    const isOurs = await this.#listen(this.#options.port).catch(() => false);
    if (isOurs && this.#stopping.signal.aborted) this.#server.close();
    if (isOurs) this.#log.info("the HTTP interface has its port", { now: this.url });
    return isOurs;
  }

  /** Listens on the port. Returns false if another program has it. Throws LISTEN_FAILED. */
  async #listen(port: number): Promise<boolean> {
    const { host } = this.#options;
    const holder = port === 0 ? undefined : this.#options.holder;
    const onError = ({ message }: Error): void =>
      this.#log.warn("an HTTP connection failed", { reason: message });
    this.#server.removeAllListeners("error");
    try {
      await listening(this.#server, { host, port, reusePort: holder !== undefined }, onError);
      holder?.renew();
      return true;
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code === "EADDRINUSE") return false;
      const reason = `the HTTP interface cannot listen: ${(error as Error).message}`;
      throw new NodeError("LISTEN_FAILED", { reason }, { cause: error });
    }
  }

  async stop(): Promise<void> {
    this.#stopping.abort(new Error("the daemon is stopping"));
    this.#unwatch();
    clearTimeout(this.#trying);
    if (!this.#server.listening) {
      // The server may have listened earlier, and still have connections from then.
      this.#server.closeAllConnections();
      return;
    }
    const closed = new Promise<void>((resolve) => this.#server.close(() => resolve()));
    this.#server.closeIdleConnections();
    // Give running requests a second to end, then cut them: a client that does not read its answer must not keep the
    // daemon from stopping.
    const grace = setTimeout(() => this.#server.closeAllConnections(), 1000);
    await closed;
    clearTimeout(grace);
  }
}
