/**
 * Opens and reuses connections to this host's libvirt. Each call has a connection to itself, because libvirt serves only
 * five calls of a connection at a time: restores and silent guest agents would hold up all other calls.
 */

import { existsSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { isRefusal, LibvirtError } from "./libvirt-error.ts";
import { RpcConnection } from "./rpc-connection.ts";
import type { Procedure } from "./rpc-protocol.ts";
import type { XdrReader } from "./xdr.ts";

/** The modular daemon `virtqemud`, then the monolithic `libvirtd`: the order of libvirt's own client. */
const SOCKETS = ["virtqemud-sock", "libvirt-sock"];
/** How long to wait for a libvirt that was up to restart, as in an upgrade. Its guests keep running meanwhile. */
const RESTART_MS = 30_000;
const RETRY_MS = 250;
/** An unused connection is closed after this time, so that a socket-activated libvirt can exit. */
const IDLE_MS = 60_000;
/**
 * These calls always get a new connection. `virtqemud` forwards them to other daemons. It connects to each daemon once
 * per client, and does not reconnect if that daemon restarts.
 */
const OF_OTHER_DAEMONS = /NETWORK|NWFILTER|SECRET|STORAGE/;

export class RpcPool {
  readonly #socketFolder: string;
  readonly #idle: { connection: RpcConnection; timer: NodeJS.Timeout }[] = [];
  readonly #open = new Set<RpcConnection>();
  /** Until this time, `connect` retries if libvirt is unreachable. Undefined while libvirt answers. */
  #retryUntilMs: number | undefined = 0;
  #isClosed = false;

  constructor(socketFolder: string) {
    this.#socketFolder = socketFolder;
  }

  /** Throws LibvirtError. Never repeats a call that was sent, because it may have had its effect. */
  async call(procedure: Procedure, ...values: readonly Buffer[]): Promise<XdrReader> {
    const isReused = !OF_OTHER_DAEMONS.test(procedure);
    const connection = (isReused ? this.#takeIdle() : undefined) ?? (await this.connect());
    try {
      return await connection.call(procedure, ...values);
    } finally {
      if (isReused) this.#putIdle(connection);
      else connection.close();
    }
  }

  /** Opens a connection, which the caller closes. Waits for a libvirt that restarts. Throws LibvirtError. */
  async connect(): Promise<RpcConnection> {
    for (; ; await pause(RETRY_MS)) {
      try {
        return this.#keep(await this.#connectOnce());
      } catch (error) {
        if (this.#isClosed) throw error;
        this.#retryUntilMs ??= performance.now() + RESTART_MS;
        if (performance.now() > this.#retryUntilMs) throw error;
      }
    }
  }

  /** Closes all connections. Pending and later calls fail. */
  close(): void {
    this.#isClosed = true;
    for (const connection of this.#open) connection.close();
  }

  async #connectOnce(): Promise<RpcConnection> {
    const paths = SOCKETS.map((name) => join(this.#socketFolder, name)).filter((path) => existsSync(path));
    let failure = new LibvirtError(
      `libvirt does not run on this host: ${this.#socketFolder} has no libvirt socket`,
    );
    // Try both sockets: a daemon that was killed, or replaced by the other kind, leaves its socket behind.
    for (const path of paths) {
      try {
        return await RpcConnection.open(path);
      } catch (cause) {
        failure = connectionError(path, cause);
        if (isRefusal(cause)) break;
      }
    }
    throw failure;
  }

  #keep(connection: RpcConnection): RpcConnection {
    this.#retryUntilMs = undefined;
    this.#open.add(connection);
    connection.once("close", () => this.#open.delete(connection));
    if (this.#isClosed) connection.close();
    return connection;
  }

  #putIdle(connection: RpcConnection): void {
    connection.setIdle(true);
    const timer = setTimeout(() => connection.close(), IDLE_MS).unref();
    this.#idle.push({ connection, timer });
  }

  #takeIdle(): RpcConnection | undefined {
    for (let idle = this.#idle.pop(); idle !== undefined; idle = this.#idle.pop()) {
      clearTimeout(idle.timer);
      if (idle.connection.isClosed) continue;
      idle.connection.setIdle(false);
      return idle.connection;
    }
    return undefined;
  }
}

/** Builds the error for a failed connection. It has no number, which callers would take for their call's result. */
function connectionError(path: string, cause: unknown): LibvirtError {
  const { code } = cause as NodeJS.ErrnoException;
  let why = cause instanceof LibvirtError ? cause.text : code;
  if (code === "EACCES") why = "only root and libvirt's group may connect";
  return new LibvirtError(`cannot connect to libvirt at ${path}: ${why}`, undefined, { cause });
}
