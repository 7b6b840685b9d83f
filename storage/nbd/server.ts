/**
 * The NBD server: accepts connections, which then negotiate and send requests.
 *
 * Three limits bound the memory, whatever clients do: the number of connections, the memory of one connection, and
 * the memory of all together. Connections that still negotiate hold a few KiB, and the oldest of them are closed
 * first.
 */
import { lstat, unlink } from "node:fs/promises";
import { type AddressInfo, connect, createServer, type Server, type Socket } from "node:net";
import { setSocketMode } from "../files/own-files.ts";
import { BufferPool } from "./buffer-pool.ts";
import { NbdConnection } from "./connection.ts";
import { NbdError } from "./errors.ts";
import type { ExportLookup } from "./handshake.ts";

/** Address on which a server listens, or to which a client connects. */
export type NbdAddress = { unixPath: string } | { host: string; port: number };

export type NbdLog = {
  info(message: string, fields?: Record<string, unknown>): void;
  warn(message: string, fields?: Record<string, unknown>): void;
};

export type NbdServerOptions = {
  /** One connection may hold at most this many bytes in buffers. It may exceed this by one request. */
  inFlightBytesMax: number;
  /** All connections together may hold at most this many bytes. Each may still hold 2 MiB when the limit is reached. */
  heldBytesMax: number;
  connectionsMax: number;
  handshakeTimeoutMs: number;
  /**
   * Size of a connection's fixed receive buffer. With zero, plain "data" events are used, which need no private part
   * of Node.
   */
  receiveBufferSizeBytes: number;
};

const NBD_SERVER_DEFAULTS: NbdServerOptions = {
  inFlightBytesMax: 16 << 20,
  heldBytesMax: 256 << 20,
  connectionsMax: 256,
  handshakeTimeoutMs: 10_000,
  receiveBufferSizeBytes: 1 << 20,
};

export class NbdServer {
  readonly #exports: ExportLookup;
  readonly #log: NbdLog | undefined;
  readonly #options: NbdServerOptions;
  readonly #pool: BufferPool;
  readonly #listeners = new Map<Server, NbdAddress>();
  /** The open connections, in the order in which they were accepted. */
  readonly #connections = new Set<NbdConnection>();
  #closedWaiters: (() => void)[] = [];
  #stopped = false;

  constructor(
    { exports, log }: { exports: ExportLookup; log?: NbdLog },
    options: Partial<NbdServerOptions> = {},
  ) {
    this.#exports = exports;
    this.#log = log;
    this.#options = { ...NBD_SERVER_DEFAULTS, ...options };
    this.#pool = new BufferPool({ heldBytesMax: this.#options.heldBytesMax });
  }

  /** Bytes that requests and replies hold in buffers now. */
  get heldBytes(): number {
    return this.#pool.heldBytes;
  }

  get connectionCount(): number {
    return this.#connections.size;
  }

  /**
   * Adds a listening address, and returns it with the port that was chosen. Only the owner can access a unix socket.
   * A socket left behind by a killed process is replaced; if a server answers on it, this throws `NBD_SOCKET_IN_USE`.
   * `around` wraps the synchronous call that creates a unix socket, for example to give it a security label.
   */
  async listen(address: NbdAddress, around = (create: () => void): void => create()): Promise<NbdAddress> {
    if ("unixPath" in address) await removeStaleSocket(address.unixPath);
    const server = createServer({ pauseOnConnect: true, allowHalfOpen: true }, (socket) =>
      this.#accept(socket),
    );
    await new Promise<void>((resolve, reject) => {
      server.once("error", reject);
      server.once("listening", resolve);
      if ("unixPath" in address) around(() => server.listen(address.unixPath));
      else server.listen({ host: address.host, port: address.port });
    });
    server.on("error", (error) => this.#log?.warn("nbd listener failed", { error: error.message }));
    if ("unixPath" in address) setSocketMode(address.unixPath, 0o600);
    const bound =
      "unixPath" in address ? address : { host: address.host, port: (server.address() as AddressInfo).port };
    this.#listeners.set(server, bound);
    this.#log?.info("nbd server listens", bound);
    return bound;
  }

  /** Accepts no more connections, completes the requests in flight, and closes every connection. Idempotent. */
  async stop(): Promise<void> {
    this.#stopped = true;
    const listeners = [...this.#listeners.keys()];
    this.#listeners.clear();
    const unlistened = listeners.map(
      (server) => new Promise<void>((resolve) => server.close(() => resolve())),
    );
    for (const connection of [...this.#connections]) connection.close();
    if (this.#connections.size > 0) await new Promise<void>((resolve) => this.#closedWaiters.push(resolve));
    await Promise.all(unlistened);
  }

  #accept(socket: Socket): void {
    if (this.#stopped || !this.#makeRoom()) {
      socket.destroy();
      return;
    }
    // Send small answers at once, because clients wait for them. This has no effect on a unix socket.
    socket.setNoDelay(true);
    const onClosed = (connection: NbdConnection) => this.#forget(connection);
    const parts = { accepted: socket, exports: this.#exports, pool: this.#pool, onClosed };
    this.#connections.add(new NbdConnection(parts, this.#options));
  }

  /** Closes the oldest connection that still negotiates, so that unfinished ones cannot keep clients out. */
  #makeRoom(): boolean {
    if (this.#connections.size < this.#options.connectionsMax) return true;
    for (const connection of this.#connections) {
      if (!connection.isNegotiating) continue;
      this.#connections.delete(connection);
      connection.destroy();
      return true;
    }
    this.#log?.warn("nbd connection refused", { connections: this.#connections.size });
    return false;
  }

  #forget(connection: NbdConnection): void {
    this.#connections.delete(connection);
    if (this.#connections.size > 0) return;
    const waiters = this.#closedWaiters;
    this.#closedWaiters = [];
    for (const resolve of waiters) resolve();
  }
}

async function removeStaleSocket(path: string): Promise<void> {
  // The path may belong to a plain file, which refuses connections just like the socket of a dead process. Never
  // remove a plain file.
  const isSocket = (await lstat(path).catch(() => undefined))?.isSocket() ?? false;
  if (!isSocket) return;
  const refused = await new Promise<string | undefined>((resolve) => {
    const probe = connect(path);
    probe.once("connect", () => {
      probe.destroy();
      resolve(undefined);
    });
    probe.once("error", (error: NodeJS.ErrnoException) => resolve(error.code ?? "unknown"));
  });
  if (refused === undefined) throw new NbdError({ code: "NBD_SOCKET_IN_USE", path });
  if (refused === "ECONNREFUSED") await unlink(path);
}
