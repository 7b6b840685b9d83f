/**
 * The server of the control socket. Clients send and receive one JSON object per line, over a unix socket that only
 * its owner can open (0600).
 *
 *    client: {"id":1,"method":"migrate","params":{…}}
 *    server: {"id":1,"event":{…}} … then {"id":1,"result":{…}} or {"id":1,"error":{…}}
 *
 * Requests on one connection run at the same time. If a line is not a valid request, it gets one error, and the
 * connection ends. An unknown method or wrong parameters only end their request. A client may disconnect at any time:
 * that aborts the handler's signal, but not the work that the handler started in other processes.
 */

import { chmod, lstat, mkdir, unlink } from "node:fs/promises";
import { connect, createServer, type Server, type Socket } from "node:net";
import { dirname } from "node:path";
import { messageOf } from "../../protocol/errors.ts";
import { checkSocketPath } from "../config/socket-path.ts";
import {
  type ApiRequest,
  type ApiResponse,
  type Caller,
  type NamedHost,
  REQUEST_LINE_SIZE_MAX,
} from "../contract/api.ts";
import { ApiError, controlError } from "../errors/control-errors.ts";
import { LineSplitter, LineTooLong } from "../system/lines.ts";
import { listening } from "../system/listening.ts";
import type { Log } from "../system/log.ts";
import { peerUser } from "../system/peer-user.ts";
import { Dispatcher, type DispatcherDeps } from "./dispatch.ts";

/** Maximum number of requests of one connection that are carried out at a time. People need one, tests a few. */
const REQUESTS_PER_CONNECTION_MAX = 64;
const CONNECTIONS_MAX = 256;

/**
 * Largest number of unread bytes that wait for one client. If more are waiting, events are dropped, so that a client
 * that does not read cannot fill the daemon's memory.
 */
const UNREAD_SIZE_MAX = 1 << 20;

/** How long a closing connection waits for its client to read the last answers. */
const CLOSE_GRACE_MS = 1000;

type ControlLog = Pick<Log, "debug" | "error">;

export class ControlServer {
  readonly #dispatcher: Dispatcher;
  readonly #log: ControlLog;
  readonly #socketPath: string;
  readonly #connections = new Set<Connection>();
  #server: Server | undefined;
  #starting: Promise<void> | undefined;
  #stopping: Promise<void> | undefined;

  constructor(deps: DispatcherDeps & { log: ControlLog }, options: { socketPath: string }) {
    this.#dispatcher = new Dispatcher(deps);
    this.#log = deps.log;
    this.#socketPath = options.socketPath;
  }

  /**
   * Opens the socket. Throws CONTROL_SOCKET_IN_USE if another daemon answers on its path,
   * CONTROL_BAD_SOCKET_PATH if the path cannot be a socket's.
   */
  start(): Promise<void> {
    this.#starting ??= this.#start();
    return this.#starting;
  }

  async #start(): Promise<void> {
    checkSocketPath(this.#socketPath);
    await mkdir(dirname(this.#socketPath), { recursive: true, mode: 0o700 });
    await removeStaleSocket(this.#socketPath);
    const server = createServer({ allowHalfOpen: true }, (socket) => this.#accept(socket));
    server.maxConnections = CONNECTIONS_MAX;
    await this.#listen(server);
    this.#server = server;
    await chmod(this.#socketPath, 0o600);
  }

  async #listen(server: Server): Promise<void> {
    const socketPath = this.#socketPath;
    try {
      await listening(server, { path: socketPath }, ({ message }) =>
        this.#log.error("control socket failed", { reason: message }),
      );
    } catch (cause) {
      const reason = messageOf(cause);
      throw controlError({ code: "CONTROL_BAD_SOCKET_PATH", socketPath, reason }, { cause });
    }
  }

  /**
   * Stops the server. Clients that wait for an answer get CONTROL_STOPPING. Handlers may have started work in other
   * components of the daemon. Those components end that work when they are stopped.
   */
  stop(): Promise<void> {
    this.#stopping ??= this.#stop();
    return this.#stopping;
  }

  async #stop(): Promise<void> {
    await this.#starting?.catch(() => undefined);
    const server = this.#server;
    if (server === undefined) return;
    // Wait for the listener to close: Node removes the socket's file at the same time.
    const closed = new Promise<void>((resolve) => server.close(() => resolve()));
    await Promise.all([...this.#connections].map((connection) => connection.stop()));
    await closed;
  }

  #accept(socket: Socket): void {
    const connection = new Connection({ socket, dispatcher: this.#dispatcher, log: this.#log });
    this.#connections.add(connection);
    void connection.closed.then(() => this.#connections.delete(connection));
  }
}

/** The connection with one client: reads the client's requests, runs their handlers, writes the answers. */
class Connection {
  readonly #socket: Socket;
  readonly #dispatcher: Dispatcher;
  readonly #log: ControlLog;
  readonly #lines = new LineSplitter(REQUEST_LINE_SIZE_MAX);
  readonly #gone = new AbortController();
  readonly #running = new Set<Promise<void>>();
  readonly #caller: Promise<Caller>;
  readonly closed: Promise<void>;

  constructor(deps: { socket: Socket; dispatcher: Dispatcher; log: ControlLog }) {
    this.#socket = deps.socket;
    this.#dispatcher = deps.dispatcher;
    this.#log = deps.log;
    this.#caller = peerUser(deps.socket).then((user) => ({ kind: "user", ...user }));
    this.closed = new Promise((resolve) => {
      deps.socket.once("close", () => {
        this.#gone.abort(new Error("the client has disconnected"));
        resolve();
      });
    });
    deps.socket.on("data", (chunk: Buffer) => this.#read(chunk));
    deps.socket.once("end", () => {
      // Treat a half-close as a disconnect: Sojourn's client never half-closes while it waits for an answer.
      this.#gone.abort(new Error("the client has disconnected"));
      deps.socket.end();
    });
    deps.socket.on("error", (cause) =>
      this.#log.debug("control connection failed", { reason: cause.message }),
    );
  }

  async stop(): Promise<void> {
    this.#gone.abort(new Error("the daemon is stopping"));
    await Promise.all(this.#running);
    this.#close();
    await this.closed;
  }

  /** Closes the connection, but first gives the client a moment to read its last answers. */
  #close(): void {
    const socket = this.#socket;
    socket.removeAllListeners("data");
    socket.resume();
    const leave = setTimeout(() => socket.destroy(), CLOSE_GRACE_MS);
    socket.once("close", () => clearTimeout(leave));
    socket.end(() => socket.destroy());
  }

  #read(chunk: Buffer): void {
    try {
      for (const line of this.#lines.push(chunk)) {
        if (this.#gone.signal.aborted) return;
        this.#take(parseRequest(line));
      }
    } catch (cause) {
      if (!(cause instanceof ApiError || cause instanceof LineTooLong)) throw cause;
      const error =
        cause instanceof ApiError
          ? cause
          : controlError({ code: "CONTROL_BAD_REQUEST", reason: cause.message });
      this.#send({ id: null, error: error.toBody() });
      this.#gone.abort(error);
      this.#close();
    }
  }

  #take(request: ApiRequest): void {
    if (this.#running.size >= REQUESTS_PER_CONNECTION_MAX) {
      const error = controlError({
        code: "CONTROL_TOO_MANY_REQUESTS",
        requestsMax: REQUESTS_PER_CONNECTION_MAX,
      });
      this.#send({ id: request.id, error: error.toBody() });
      return;
    }
    const running = this.#answer(request).finally(() => this.#running.delete(running));
    this.#running.add(running);
  }

  async #answer({ id, method, params }: ApiRequest): Promise<void> {
    const { signal } = this.#gone;
    const head: { id: number; forwardedTo?: NamedHost } = { id };
    const emit = (event: unknown): void => {
      if (!signal.aborted && this.#socket.writableLength < UNREAD_SIZE_MAX) this.#send({ ...head, event });
    };
    const onForwarded = (host: NamedHost): void => {
      head.forwardedTo = host;
    };
    const client = { caller: await this.#caller, from: "local", emit, signal, onForwarded };
    const answer = await this.#dispatcher.answer({ method, params }, client);
    this.#send({ ...head, ...answer });
  }

  #send(response: ApiResponse): void {
    if (!this.#socket.writable) return;
    this.#socket.write(`${JSON.stringify(response)}\n`);
  }
}

function parseRequest(line: Uint8Array): ApiRequest {
  const bad = (reason: string, cause?: unknown): ApiError =>
    controlError({ code: "CONTROL_BAD_REQUEST", reason }, { cause });
  let value: unknown;
  try {
    value = JSON.parse(new TextDecoder("utf-8", { fatal: true }).decode(line));
  } catch (cause) {
    throw bad("a line is not JSON", cause);
  }
  if (typeof value !== "object" || value === null || Array.isArray(value))
    throw bad("a line is not an object");
  const { id, method, params } = value as Record<string, unknown>;
  if (typeof id !== "number" || !Number.isSafeInteger(id)) throw bad("id is not an integer");
  if (typeof method !== "string") throw bad("method is not a string");
  if (method.length > 64) throw bad("method is longer than 64 characters");
  return { id, method, params };
}

/**
 * Removes the socket's file if no process listens on it. Throws if the file is something else, and leaves it alone.
 */
async function removeStaleSocket(socketPath: string): Promise<void> {
  const found = await lstat(socketPath).catch((cause: NodeJS.ErrnoException) => {
    if (cause.code === "ENOENT") return undefined;
    throw controlError({ code: "CONTROL_BAD_SOCKET_PATH", socketPath, reason: cause.message }, { cause });
  });
  if (found === undefined) return;
  if (!found.isSocket()) {
    throw controlError({
      code: "CONTROL_BAD_SOCKET_PATH",
      socketPath,
      reason: "a file that is not a socket has this path",
    });
  }
  const failure = await probe(socketPath);
  if (failure === undefined) throw controlError({ code: "CONTROL_SOCKET_IN_USE", socketPath });
  if (failure.code === "ENOENT") return;
  if (failure.code !== "ECONNREFUSED") {
    throw controlError(
      { code: "CONTROL_BAD_SOCKET_PATH", socketPath, reason: failure.message },
      { cause: failure },
    );
  }
  await unlink(socketPath);
}

/**
 * Tests whether a process listens on the socket: connects, and disconnects again. Returns the error, or
 * undefined if a process accepted the connection.
 */
function probe(socketPath: string): Promise<NodeJS.ErrnoException | undefined> {
  return new Promise((resolve) => {
    const socket = connect(socketPath);
    socket.once("connect", () => {
      socket.destroy();
      resolve(undefined);
    });
    socket.once("error", resolve);
  });
}
